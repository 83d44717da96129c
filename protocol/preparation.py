"""What precedes round 1 of a run without a first model. The coordinator conducts it, in attempts at round 0.

    1. The sites build the model. If one lacks a value of `murmur.shared`, a *run of values* computes them all.
    2. If a model may describe its site, as a script's may, the sites compare theirs (`privacy.equality`).
    3. One site, the *judge*, learns the result. It sends its model if all are the same.

A run of values is named after the run that it prepares: heart-1a2b3c4d.1 is the first of heart-1a2b3c4d.
"""

from __future__ import annotations

import re

from pydantic import Field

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


class Preparation(Section):
    """The part of an assignment in round 0 that agents read since release 0.6.0.

    Attributes:
        values: The shared values with which the site builds the model.
        may_compare: Whether the site can ask for a comparison.
    """

    values: str = Field(default="", max_length=MAX_BYTES)
    may_compare: bool = False
    comparison: Comparison | None = None

    @property
    def asks_for_share(self) -> bool:
        return self.comparison is not None and not self.comparison.result


class PreparationAnswer(Section):
    """What a site sends in round 0 instead of a model: what it needs first, or its share of a comparison."""

    fence: int
    lacks_values: bool = False
    needs_comparison: bool = False
    share: str = Field(default="", max_length=1 << 16)


def run_of_values(run: str, number: int) -> str:
    return f"{run}.{number}"


def prepared_run(run: str) -> str:
    """Return the run that a run of values prepares, and "" for any other."""
    match = _RUN_OF_VALUES.fullmatch(run)
    return match[1] if match else ""
