"""Lists of runs: what to search, sort and filter by, and one page of the result."""

import base64
import binascii
import json
import re
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from ..errors import BadRequest
from .base import View
from .runs import RunView

PAGE = 50  # runs on a page
MAX_RUNS = 500  # maximum number of runs in one answer
METRIC = "metric."  # before the name of a metric: its newest value
BEST = "best."  # before the name of a metric: its best value

State = Literal["", "running", "paused", "interrupted", "finished", "failed", "stopped", "going", "over"]
NO_CURSOR = "the cursor is not one of this list: open its first page"
SORT = re.compile(r"-?(created|name|task|state|(metric|best)\..{1,64})")


def _check_sort(value: str) -> str:
    if not SORT.fullmatch(value):
        raise ValueError(
            "lists are sorted by created, name, task, state, metric.NAME or best.NAME, with a minus sign for the "
            "reverse order"
        )
    return value


Sort = Annotated[str, AfterValidator(_check_sort)]


class RunQuery(BaseModel):
    """Which runs, in which order, and where the page begins.

    Attributes:
        search: Text to find in the name, id, description or tags.
        name: The exact name of the runs.
        state: One state, or `going` or `over` for several.
        dp: Whether to list only runs with differential privacy.
        sort: created, name, task, state, `metric.NAME` or `best.NAME`. A minus sign reverses the order.
        after: The cursor of the next page, from `RunPage`.
        before: The cursor of the previous page, from `RunPage`.
    """

    model_config = ConfigDict(frozen=True, extra="ignore")
    search: str = Field(default="", max_length=64)
    name: str = Field(default="", max_length=64)
    state: State = ""
    task: str = Field(default="", max_length=64)
    dp: bool = False
    sort: Sort = "-created"
    after: str = Field(default="", max_length=400)
    before: str = Field(default="", max_length=400)
    limit: int = Field(default=PAGE, ge=1, le=MAX_RUNS)


class RunPage(View):
    """One page of the runs that a query finds.

    Attributes:
        total: The number of runs on all pages.
        after: The cursor of the next page; empty if there is none.
        before: The cursor of the previous page; empty if there is none.
    """

    runs: tuple[RunView, ...]
    total: int
    after: str = ""
    before: str = ""


def cursor(key: str | float, run: str) -> str:
    """Encode a run's place in a sorted list, its sort key and id, as text for a URL."""
    position = json.dumps([key, run]).encode()
    return base64.urlsafe_b64encode(position).decode().rstrip("=")


def decode_cursor[SortKey: (str, float)](cursor: str, kind: type[SortKey]) -> tuple[SortKey, str]:
    """Decode a cursor into its sort key, of the type `kind`, and its run's id. Raise BadRequest if it is invalid."""
    padded = cursor + "=" * (-len(cursor) % 4)
    try:
        key, run = json.loads(base64.urlsafe_b64decode(padded), parse_int=float)
    except ValueError, TypeError, binascii.Error, RecursionError:
        raise BadRequest(NO_CURSOR) from None
    if not isinstance(key, kind) or not isinstance(run, str) or not f"{key}{run}".isprintable():
        raise BadRequest(NO_CURSOR)
    return key, run
