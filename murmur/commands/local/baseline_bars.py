"""Bars that compare each site's own model with the federated and the pooled one, on the test data of all sites."""

from collections.abc import Mapping

from rich.table import Table

from murmur.commands.output import plain
from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.metrics import lower_is_better

BAR_WIDTH = 40  # characters, for an accuracy of 1 or else for the largest value


def bars_of_sites(compared: BaselineValues, sites: int) -> Table:
    direction = " (lower is better)" if lower_is_better(compared.metric) else ""
    columns = ("Trained on the data of", f"{compared.metric} on the sites' test data{direction}")
    return baseline_bars(compared, {}, f"all {sites}", columns)


def baseline_bars(
    compared: BaselineValues, titles: Mapping[str, str], everyone: str, columns: tuple[str, str]
) -> Table:
    """Return a table with a bar for each model. If no site's model was measured everywhere, they share one bar.

    Args:
        titles: The names of the sites that are not shown by their id.
        everyone: Words for all sites, such as "all four".
        columns: The headings of the models and of the values.
    """
    values = {f"{titles.get(site, site)} alone": value for site, value in compared.by_site.items()}
    if not values and compared.alone is not None:
        values["each site alone"] = compared.alone

    federated_title = f"{everyone}, with Murmur"
    values[federated_title] = compared.federated
    if compared.pooled is not None:
        values[f"{everyone}, in one place"] = compared.pooled
    return _bars(values, compared.metric, federated_title, columns)


def _bars(values: Mapping[str, float], metric: str, federated_title: str, columns: tuple[str, str]) -> Table:
    """Return a table with a bar for each of a metric's values, by the title of its model."""
    is_share = metric == "accuracy" and max(values.values()) <= 1  # a script may measure it in percent
    full_bar = 1.0 if is_share else max(map(abs, values.values())) or 1.0
    table = plain_table(*columns)
    for title, value in values.items():
        text = percent(value) if is_share else f"{value:<9.4g}"
        bar = "■" * round(BAR_WIDTH * max(0.0, value) / full_bar)
        table.add_row(plain(title), f"{text}  {bar}", style="bold green" if title == federated_title else None)
    return table


def plain_table(*columns: str) -> Table:
    return Table(*columns, box=None, header_style="dim", padding=(0, 0, 0, 2))


def percent(share: float) -> str:
    return f"{100 * share:.0f} %"
