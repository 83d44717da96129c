"""Lists of runs: what to search, sort and filter by, and one page of the result."""

from __future__ import annotations

import base64
import binascii
import json
import re
from typing import Annotated, Literal, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from ..errors import BadRequest
from . import RunView, View

PAGE = 50  # runs on a page
MOST = 500  # runs in one answer
METRIC, BEST = "metric.", "best."  # before the name of a metric: its newest value, its best value

State = Literal["", "running", "paused", "interrupted", "finished", "failed", "stopped", "going", "over"]
NO_CURSOR = "the cursor is not one of this list: open its first page"
K = TypeVar("K", str, float)
SORT = re.compile(r"-?(created|name|task|state|(metric|best)\..{1,64})")


def _sort(value: str) -> str:
    if not SORT.fullmatch(value):
        raise ValueError(
            "lists are sorted by created, name, task, state, metric.NAME or best.NAME, with a minus sign for the "
            "reverse order"
        )
    return value


Sort = Annotated[str, AfterValidator(_sort)]


class RunQuery(BaseModel):
    """Which runs, in which order, and where the page begins.

    search: text in the name, id, description or tags. name: exactly this one.
    state: one state, or `going` or `over` for several.
    dp: only runs with differential privacy.
    sort: created, name, task, state, `metric.NAME` or `best.NAME`; a minus sign reverses the order.
    after, before: a cursor of `RunPage`.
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
    limit: int = Field(default=PAGE, ge=1, le=MOST)


class RunPage(View):
    """Some of the runs that a query finds. total: of all pages. after, before: cursors of the next and previous page,
    empty where there is none.
    """

    runs: tuple[RunView, ...]
    total: int
    after: str = ""
    before: str = ""


def cursor(key: str | float, run: str) -> str:
    """The place of a run in a sorted list, as text for an address."""
    return base64.urlsafe_b64encode(json.dumps([key, run]).encode()).decode().rstrip("=")


def place(cursor: str, kind: type[K]) -> tuple[K, str]:
    """The sort key of this kind and the id of `cursor`. Raises BadRequest."""
    try:
        key, run = json.loads(base64.urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4)), parse_int=float)
    except (ValueError, TypeError, binascii.Error, RecursionError):
        raise BadRequest(NO_CURSOR) from None
    if not isinstance(key, kind) or not isinstance(run, str) or not f"{key}{run}".isprintable():
        raise BadRequest(NO_CURSOR)
    return key, run
