"""Charts of runs for notebooks, as HTML with its own styles."""

from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from markupsafe import Markup, escape

from murmur.protocol.errors import OperatorError

from .. import svg
from ..text import labels

STATIC = Path(__file__).parents[1] / "static"
INKS = "abcd"  # the colour classes of pictures.css, which charts take in turn


def run_html(title: str, sentence: str, metrics: Mapping[str, Sequence[tuple[float, float]]]) -> str:
    """Return a run as HTML, with a chart for each metric.

    Args:
        title: The run's name.
        sentence: What to say about the run next to its name.
        metrics: Pairs of a version and a value, by the metric's name, in the order of versions.
    """
    charts = [_chart(name, points, INKS[index % len(INKS)]) for index, (name, points) in enumerate(metrics.items())]
    heading = Markup("<b>{}</b> <span>{}</span>").format(title, sentence)
    page = Markup('{}<div class="murmur"><p>{}</p><div class="charts">{}</div></div>')
    return str(page.format(_style(), heading, Markup("").join(charts)))


def frame(metrics: Mapping[str, Sequence[tuple[float, float]]]) -> Any:
    """Return pairs of a version and a value as a pandas.DataFrame: a row for each version, a column for each metric.

    Raises:
        OperatorError: pandas is not installed.
    """
    columns = {name: dict(pairs) for name, pairs in metrics.items()}
    return data_frame(columns, "values()").sort_index().rename_axis("version")


def data_frame(data: object, alternative: str) -> Any:
    """Return a pandas.DataFrame. Without pandas, raise an OperatorError that names the method `alternative`."""
    try:
        return import_module("pandas").DataFrame(data)
    except ImportError:
        raise OperatorError(f"frame() needs pandas: pip install pandas; {alternative} does not") from None


def titled_html(title: str, content: Markup) -> str:
    """Return a part of a page as HTML for a notebook, with a title and the pages' styles."""
    return str(Markup('{}<div class="murmur"><p><b>{}</b></p>{}</div>').format(_style(), title, content))


def table(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return a table as HTML with the pages' styles. Everything in it is escaped."""
    header = Markup("").join(Markup("<th>{}</th>").format(column) for column in columns)
    body = Markup("").join(_table_row(row) for row in rows)
    page = Markup(
        '{}<div class="murmur"><table><caption>{}</caption><thead><tr>{}</tr></thead><tbody>{}</tbody></table></div>'
    )
    return str(page.format(_style(), title, header, body))


def _table_row(values: Sequence[object]) -> Markup:
    cells = Markup("").join(Markup("<td>{}</td>").format(_cell_text(value)) for value in values)
    return Markup("<tr>{}</tr>").format(cells)


def _cell_text(value: object) -> str:
    if isinstance(value, float):
        return labels.number(value)
    return "–" if value is None else str(value)


def _chart(name: str, pairs: Sequence[tuple[float, float]], ink: str) -> Markup:
    """Return a metric's line chart from pairs of a version and a value, with the newest value in its caption."""
    points = [
        svg.Point(x=version, y=value, note=f"version {version:.0f}: {labels.number(value)}") for version, value in pairs
    ]
    first = points[0]
    last = points[-1]
    newest_value = labels.number(last.y)
    picture = svg.line(
        [svg.Series(name=name, points=points, ink=ink)],
        label=f"{name} by version, {newest_value} at the last",
        x_range=(first.x, max(last.x, first.x + 1)),
        x_label="version",
        height=180,
    )
    figure = Markup('<figure><figcaption>{} <b class="ink-{}">{}</b></figcaption>{}</figure>')
    return figure.format(escape(name), ink, newest_value, picture)


@cache
def _style() -> Markup:
    """Return a style element with the pages' colours, for elements inside `.murmur`, and the styles of charts."""
    sheets = [(STATIC / name).read_text() for name in ("colours.css", "notebook.css", "pictures.css")]
    return Markup("<style>{}</style>").format(Markup("".join(sheets)))
