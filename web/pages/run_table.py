"""The list of runs: what its address asks for, its columns, and the links that change them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl, urlencode

from markupsafe import Markup
from pydantic import ValidationError

from murmur.protocol.arguments import ARGUMENTS
from murmur.protocol.errors import BadRequest
from murmur.protocol.metrics import Direction, lower_is_better, stated_directions
from murmur.protocol.views import RunView
from murmur.protocol.views.run_lists import BEST, METRIC, RunQuery

from ..run import summary
from ..run.settings import RunSettings
from ..text import labels
from ..text.language import _
from . import recipe_form

MAX_COLUMNS = 12
URL_PARAMETERS = ("name", "model", "state", "task", "sort", "after", "before")
QUERY_FIELDS = {"name": "search", "model": "name"}  # the field of `RunQuery` for a parameter, where their names differ


@dataclass(frozen=True, kw_only=True, slots=True)
class RunColumn:
    """A column that the viewer can choose: a setting such as `train.lr`, `metric.NAME` or `best.NAME`."""

    key: str
    title: str
    sort: str = ""  # the order that a click on its title gives; empty if a list can't be sorted by it

    @property
    def measured(self) -> bool:
        """Whether it shows a metric rather than a setting."""
        return self.key.startswith((METRIC, BEST))

    @property
    def heading(self) -> str | Markup:
        """Its title; a setting as code, since its name is the same in every language."""
        return self.title if self.measured else Markup("<code>{}</code>").format(self.title)


@dataclass(frozen=True, kw_only=True, slots=True)
class Choice:
    """Which runs are listed in which order, and the keys of the chosen columns."""

    query: RunQuery
    keys: tuple[str, ...] = ()

    @property
    def filtered(self) -> bool:
        return bool(self.query.search or self.query.name or self.query.state or self.query.task)

    @property
    def address(self) -> str:
        """The query string of the page with this choice."""
        return self.changed()

    def changed(self, **values: str) -> str:
        """Return the query string with these parameters changed. Every change but a cursor leads to the first page."""
        parameters = {name: str(getattr(self.query, QUERY_FIELDS.get(name, name))) for name in URL_PARAMETERS}
        if values:
            parameters |= {"after": "", "before": ""}
        parameters |= values
        if parameters["sort"] == RunQuery().sort:  # the default order needs no parameter
            parameters["sort"] = ""

        pairs = [(name, value) for name, value in parameters.items() if value]
        pairs += [("column", key) for key in self.keys]
        return urlencode(pairs)

    def sorted_by(self, column: str) -> str:
        """Return a column's order for screen readers (`aria-sort`), or "" if the list isn't sorted by it."""
        if self.query.sort.removeprefix("-") != column.removeprefix("-"):
            return ""
        return "descending" if self.query.sort.startswith("-") else "ascending"

    def resorted(self, column: str) -> str:
        """Return the query string that sorts by a column: in its usual order first, then reversed."""
        reversed_order = column.removeprefix("-") if column.startswith("-") else f"-{column}"
        return self.changed(sort=reversed_order if self.query.sort == column else column)


def choice(address: str) -> Choice:
    """Parse the query string of the list of runs. Unknown parameters and columns are ignored.

    Raises:
        BadRequest: A filter or the order has an invalid value.
    """
    query_fields: dict[str, Any] = {}
    column_keys: list[str] = []
    for name, value in parse_qsl(address[:4000]):
        if name == "column":
            column_keys.append(value)
        elif name in URL_PARAMETERS:
            query_fields[QUERY_FIELDS.get(name, name)] = value

    try:
        query = RunQuery(**query_fields)
    except ValidationError as error:
        invalid = ", ".join(str(details["loc"][0]) for details in error.errors())
        raise BadRequest(_("This list can't be shown: {name} has an unknown value.", name=invalid)) from None

    settings = {field.key for section in recipe_form.sections() for field in section.fields}
    valid_keys = [
        key for key in dict.fromkeys(column_keys) if key in settings or key.startswith((METRIC, BEST, ARGUMENTS))
    ]
    return Choice(query=query, keys=tuple(valid_keys[:MAX_COLUMNS]))


def columns(chosen: Choice, runs: Sequence[RunView]) -> list[RunColumn]:
    """Return the chosen columns. The default is the first main metric's best value, and each one's newest value."""
    keys = list(chosen.keys)
    if not keys:
        names = summary.main_metrics(name for run in runs for name in run.latest) or ["accuracy"]
        keys = [f"{BEST}{names[0]}", *(f"{METRIC}{name}" for name in names)]
    return [column(key, stated_directions(run.recipe.directions for run in runs)) for key in keys]


def column(key: str, directions: Mapping[str, Direction] | None = None) -> RunColumn:
    """Return the column with this key. That of a metric sorts the best runs first.

    `directions` says which metrics should rise or fall, where recipes state it.
    """
    if not key.startswith((METRIC, BEST)):
        return RunColumn(key=key, title=key)

    kind, _dot, name = key.partition(".")
    title = labels.metric(name)
    sort = key if lower_is_better(name, directions) else f"-{key}"
    if kind == "best":
        title = _("Best {metric}", metric=title.lower())
    return RunColumn(key=key, title=title, sort=sort)


def cells(run: RunView, table_columns: Sequence[RunColumn]) -> list[tuple[str, str]]:
    """Return a run's cell in each column, as its text and a smaller text below it."""
    settings: dict[str, str] = {}
    if any(not column.measured for column in table_columns):
        settings = recipe_form.effective_texts(run.recipe, run.provenance) | RunSettings.of(run).argument_texts()

    row: list[tuple[str, str]] = []
    for column in table_columns:
        # A key is a setting, "best.NAME" for a metric's best value, or "metric.NAME" for its newest.
        kind, _dot, metric = column.key.partition(".")
        if not column.measured:
            row.append((settings.get(column.key, "–"), ""))
        elif kind == "best" and (best := run.trained_best(metric)):
            row.append((labels.number(best.value), _("version {n}", n=best.version)))
        else:
            value = run.latest.get(metric) if kind == "metric" else None
            row.append((labels.number(value), ""))
    return row
