"""The list of runs: what its address asks for, its columns, and the links that change them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl, urlencode

from markupsafe import Markup
from pydantic import ValidationError

from murmur.protocol.errors import BadRequest
from murmur.protocol.metrics import Direction, lower_is_better, stated_directions
from murmur.protocol.views import RunView
from murmur.protocol.views.run_lists import BEST, METRIC, RunQuery

from ..run import summary
from ..text import labels
from ..text.language import _
from . import recipe_form

MOST_COLUMNS = 12
KEYS = {"name": "search", "model": "name"}  # names in the address, where they differ from those of a query
CHOSEN = ("name", "model", "state", "task", "sort", "after", "before")


@dataclass(frozen=True, kw_only=True, slots=True)
class RunColumn:
    """A column that somebody chose: a setting such as `train.lr`, `metric.NAME` or `best.NAME`."""

    key: str
    title: str
    sort: str = ""  # the order that a click on its title gives; empty if a list can't be sorted by it

    @property
    def measured(self) -> bool:
        return self.key.startswith((METRIC, BEST))

    @property
    def shown(self) -> str | Markup:
        """Its title; a setting as code, since its name is the same in every language."""
        return self.title if self.measured else Markup("<code>{}</code>").format(self.title)


@dataclass(frozen=True, kw_only=True, slots=True)
class Choice:
    """What is listed, in which order, and with which columns; `address` is that part of the page's URL."""

    query: RunQuery
    keys: tuple[str, ...] = ()

    @property
    def filtered(self) -> bool:
        return bool(self.query.search or self.query.name or self.query.state or self.query.task)

    @property
    def address(self) -> str:
        return self.changed()

    def changed(self, **values: str) -> str:
        """The address with other values; every change but a cursor leads to the first page."""
        now = {name: str(getattr(self.query, KEYS.get(name, name))) for name in CHOSEN}
        if values:
            now |= {"after": "", "before": ""}
        now |= values
        if now["sort"] == RunQuery().sort:
            now["sort"] = ""
        return urlencode([*((k, v) for k, v in now.items() if v), *(("column", key) for key in self.keys)])

    def sorted_by(self, column: str) -> str:
        """How a column's title says its order to screen readers; empty if the list isn't sorted by it."""
        if self.query.sort.removeprefix("-") != column.removeprefix("-"):
            return ""
        return "descending" if self.query.sort.startswith("-") else "ascending"

    def resorted(self, column: str) -> str:
        """The address that sorts by a column: in its usual order first, then reversed."""
        other = column.removeprefix("-") if column.startswith("-") else f"-{column}"
        return self.changed(sort=other if self.query.sort == column else column)


def choice(address: str) -> Choice:
    """What a page's query string asks for. Raises BadRequest."""
    values: dict[str, Any] = {}
    keys: list[str] = []
    for name, value in parse_qsl(address[:4000]):
        if name == "column":
            keys.append(value)
        elif name in CHOSEN:
            values[KEYS.get(name, name)] = value
    try:
        query = RunQuery(**values)
    except ValidationError as error:
        wrong = ", ".join(str(e["loc"][0]) for e in error.errors())
        raise BadRequest(_("This list can't be shown: {name} has an unknown value.", name=wrong)) from None
    known = {f.key for s in recipe_form.sections() for f in s.fields}
    chosen = (key for key in dict.fromkeys(keys) if key in known or key.startswith((METRIC, BEST)))
    return Choice(query=query, keys=tuple(chosen)[:MOST_COLUMNS])


def columns(chosen: Choice, runs: Sequence[RunView]) -> list[RunColumn]:
    """The chosen columns; without a choice, the best value and the newest ones of the runs' main metrics."""
    keys = list(chosen.keys)
    if not keys:
        names = summary.main_metrics(name for run in runs for name in run.latest) or ["accuracy"]
        keys = [f"{BEST}{names[0]}", *(f"{METRIC}{name}" for name in names)]
    return [column(key, stated_directions(run.recipe.directions for run in runs)) for key in keys]


def column(key: str, directions: Mapping[str, Direction] | None = None) -> RunColumn:
    if not key.startswith((METRIC, BEST)):
        return RunColumn(key=key, title=key)
    kind, _dot, name = key.partition(".")
    title = labels.metric(name)
    sort = key if lower_is_better(name, directions) else f"-{key}"
    return RunColumn(key=key, title=_("Best {metric}", metric=title.lower()) if kind == "best" else title, sort=sort)


def cells(run: RunView, wanted: Sequence[RunColumn]) -> list[tuple[str, str]]:
    """The text of each column for a run, and a smaller text below it."""
    filled = recipe_form.filled(run.recipe.model_dump(mode="json")) if any(not c.measured for c in wanted) else {}
    found: list[tuple[str, str]] = []
    for c in wanted:
        kind, _dot, name = c.key.partition(".")
        if not c.measured:
            found.append((filled.get(c.key, "–"), ""))
        elif kind == "best" and (best := run.best.get(name)):
            found.append((labels.number(best.value), _("version {n}", n=best.version)))
        else:
            found.append((labels.number(run.latest.get(name) if kind == "metric" else None), ""))
    return found
