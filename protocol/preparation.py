"""What precedes round 1 of a run that lacks a first model or a count. The coordinator conducts it in round 0.

    1. The sites start the code. If one lacks a value of `murmur.shared`, a *run of values* computes them all.
    2. For `auto`, they add up their examples (`privacy.counting`). A script may need the total to build its schedule.
    3. They build the model. It may describe its site, so they compare theirs (`privacy.equality`).
    4. One site, the *judge*, learns the result. It sends its model if all are the same, with its epochs and metrics. A
       run that continues from a stored model only asks for these.

A run of values is named after the run that it prepares: heart-1a2b3c4d.1 is the first of heart-1a2b3c4d.
"""

import re

from pydantic import Field

from .encoding import canonical_json, sha256_hex
from .recipes.base import Name, Section
from .shared_values import MAX_BYTES

MAX_RUNS_OF_VALUES = 99  # for one run, which needs another each time that it is resumed after their failure
_RUN_OF_VALUES = re.compile(r"(.+-[0-9a-f]{8})\.\d{1,2}")


class ValuesRequest(Section):
    """What the starter of a run knows about its shared values.

    Attributes:
        given: Those that sums can't give, from a sample.
        is_needed: Whether the code is known to need others too. Otherwise the sites find that out.
        renew: Whether to compute new sums although the task's earlier values still fit.
    """

    given: str = Field(default="", max_length=MAX_BYTES)
    is_needed: bool = False
    renew: bool = False


class Comparison(Section):
    """The terms on which sites compare their first models.

    Attributes:
        attempt: The one in which they send their shares.
        keys: The identity key of each site, in base64.
        result: The combined shares in base64, which only the judge can read. Empty until all have arrived.
    """

    attempt: int = Field(ge=1)
    keys: dict[Name, str]
    judge: Name
    result: str = ""


class Counting(Section):
    """The terms on which sites add up their examples.

    Attributes:
        attempt: The one in which they send their shares.
        keys: The identity key of each site, in base64; none in a run without masks.
    """

    attempt: int = Field(ge=1)
    keys: dict[Name, str]


class ExampleCount(Section):
    """The examples of all sites together. The `salt` hides them in the `digest`, which manifests show."""

    examples: int = Field(ge=0, lt=1 << 63)
    salt: str = Field(max_length=64)

    @property
    def digest(self) -> str:
        return sha256_hex(canonical_json([self.examples, self.salt]))


class Preparation(Section):
    """What an assignment in round 0 says about the run's preparation.

    Attributes:
        values: The shared values with which the site builds the model.
        may_compare: Whether the site can ask for a comparison.
        counting: The terms of this attempt, if it counts.
        has_model: Whether the run has its version 0 with its values, and only lacks the count.
        has_weights: Whether the starter has given the first weights, so that the judge only reports its settings.
    """

    values: str = Field(default="", max_length=MAX_BYTES)
    may_compare: bool = False
    comparison: Comparison | None = None
    counting: Counting | None = None
    has_model: bool = False
    has_weights: bool = False

    @property
    def asks_for_share(self) -> bool:
        """Whether the site sends its part of a count or of a comparison, and no model."""
        return self.counting is not None or (self.comparison is not None and not self.comparison.result)


class PreparationAnswer(Section):
    """What a site sends in round 0 instead of a model: what it needs first, or its share of a comparison or count."""

    fence: int
    lacks_values: bool = False
    needs_comparison: bool = False
    share: str = Field(default="", max_length=1 << 16)
    count: int | None = Field(default=None, ge=0, lt=1 << 64)


def run_of_values(run: str, number: int) -> str:
    return f"{run}.{number}"


def prepared_run(run: str) -> str:
    """Return the run that a run of values prepares, and "" for any other."""
    match = _RUN_OF_VALUES.fullmatch(run)
    return match[1] if match else ""


def first_run_of(run: str) -> str:
    """Return the run for which a site reads its data anew. A run's first values are a part of it, unlike later ones."""
    prepared = prepared_run(run)
    return prepared if prepared and run == run_of_values(prepared, 1) else run
