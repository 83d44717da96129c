"""A comparison with training alone, reduced to one number for each model: what the terminal and a run's page draw."""

from pydantic import BaseModel


class BaselineValues(BaseModel, frozen=True):
    """One metric of several models on the test data of all sites.

    Attributes:
        people: The number of people in these test data; None if it is unknown.
        by_site: The value of each site's own model; only of those that were measured at every site.
        alone: The value if each site's own model predicts only for that site; None if it was not measured. It is known
            whenever `by_site` is empty.
        federated: The value of the run's final model.
        pooled: The value of a model trained on all data in one place; None if they can't be joined.
    """

    metric: str
    people: int | None = None
    by_site: dict[str, float]
    alone: float | None = None
    federated: float
    pooled: float | None = None
