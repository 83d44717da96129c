"""`murmur data`: divide a data set among the clients of a simulation."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.table import Sheet
from murmur.options import Json
from murmur.output import err, exit_on_error, out, plain, print_json, print_table

if TYPE_CHECKING:
    from murmur.simulation.partitioning import Partition

data = typer.Typer(help="Data for simulations.", no_args_is_help=True, suggest_commands=False)
SHOWN = 12  # clients in the table; the chart shows more


class Method(StrEnum):
    """How to divide; each is a function in `murmur.simulation.partitioning`."""

    IID = "iid"
    DIRICHLET = "dirichlet"
    SHARDS = "shards"
    QUANTITY = "quantity"
    FEATURE = "feature"
    GROUP = "group"


@data.callback()
def _group() -> None:
    """Makes it a group, so that its only command keeps its name."""


@data.command()
def partition(
    file: Annotated[Path, typer.Argument(help=".npz with arrays, CSV, .xlsx, .xls or .ods")],
    column: Annotated[
        str, typer.Option(help="array or column with the labels, features or groups that the method uses")
    ],
    method: Annotated[Method, typer.Option(help="how to divide the examples")] = Method.DIRICHLET,
    clients: Annotated[int, typer.Option(min=1, help="number of clients")] = 10,
    seed: Annotated[int, typer.Option(min=0, help="seed of the division")] = 0,
    alpha: Annotated[float, typer.Option(help="dirichlet: small values give each client few classes")] = 0.5,
    per_client: Annotated[int, typer.Option(help="shards: number of shards per client")] = 2,
    sigma: Annotated[float, typer.Option(help="quantity: standard deviation of the logarithm of the sizes")] = 1.0,
    mix: Annotated[float, typer.Option(help="feature: share that is divided evenly")] = 0.0,
    smallest: Annotated[int, typer.Option(min=0, help="minimum number of examples per client")] = 1,
    labels: Annotated[str, typer.Option(help="array or column to count in the output \\[default: --column]")] = "",
    header: Annotated[
        bool | None,
        typer.Option(help="whether a table has column names; otherwise columns are 1, 2, 3 …"),
    ] = None,
    sheet: Sheet = "",
    plot: Annotated[Path | None, typer.Option(help="file for a chart (.svg)")] = None,
    save: Annotated[Path | None, typer.Option(help="file for each client's indices (.npz)")] = None,
    json_: Json = False,
) -> None:
    """Divide a data set among clients and show each client's share. The same seed gives the same result."""
    import numpy as np

    from murmur.protocol.errors import OperatorError
    from murmur.simulation.data.partition_picture import picture
    from murmur.simulation.partitioning import METHODS

    with exit_on_error():
        values = _column(file, column, header, sheet)
        shown = (
            _column(file, labels, header, sheet) if labels else values if method in ("dirichlet", "shards") else None
        )
        if method == "group" and (empty := [row for row, value in enumerate(values) if str(value) == ""]):
            raise OperatorError(
                f"{len(empty)} examples have no {column}, the first is example {empty[0]}: name a client"
            )
        given: dict[str, Any] = {
            "iid": {"clients": clients, "seed": seed},
            "dirichlet": {"clients": clients, "alpha": alpha, "seed": seed, "smallest": smallest},
            "shards": {"clients": clients, "per_client": per_client, "seed": seed},
            "quantity": {"clients": clients, "sigma": sigma, "seed": seed, "smallest": smallest},
            "feature": {"clients": clients, "mix": mix, "seed": seed},
            "group": {"smallest": smallest},
        }[method]
        about = len(values) if method in ("iid", "quantity") else values
        found = METHODS[method](about, **given)
        if plot:
            plot.write_text(picture(found, shown))
        if save:
            names = found.names or [str(k) for k in range(len(found))]
            arrays: dict[str, Any] = {name: part for name, part in zip(names, found.parts, strict=True)}
            np.savez(save, **arrays)
        facts = found.facts(shown)
    if json_:
        print_json({"described": found.described, **facts})
        return
    _print(found, shown, facts)


def _print(found: Partition, labels: Any, facts: dict[str, float]) -> None:
    out.print(plain(found.described))
    counts = found.counts(labels) if labels is not None else None
    rows: list[list[str]] = []
    for k, size in list(enumerate(found.sizes.tolist()))[:SHOWN]:
        classes = " ".join(map(str, counts[k].tolist())) if counts is not None and counts.shape[1] <= 20 else ""
        rows.append([found.names[k] if found.names else str(k), str(size), classes])
    print_table("", ["client", "examples", "by class"], rows)
    if len(found) > SHOWN:
        out.print(f"and {len(found) - SHOWN} more clients")
    skew = f", classes lie {facts['skew']:.2f} from the whole's mix (0: the same, 1: apart)" if "skew" in facts else ""
    sizes = f"{facts['smallest']:.0f} to {facts['largest']:.0f} examples, median {facts['median']:.0f}"
    out.print(f"{sizes}{skew}")


def _column(file: Path, name: str, header: bool | None, sheet: str) -> Any:
    """An array of the file, by name; raises OperatorError that lists the existing ones."""
    import numpy as np

    from murmur.protocol.errors import OperatorError

    if file.suffix != ".npz":
        return _table_column(file, name, header, sheet)
    try:
        with np.load(file, allow_pickle=False) as arrays:
            there = list(arrays.files)
            if name in there:
                return arrays[name]
    except OSError as error:
        raise OperatorError(f"cannot read {file}: {error.strerror or error}") from None
    except ValueError as error:
        raise OperatorError(f"{file} is not an .npz with plain arrays: {error}") from None
    raise OperatorError(f"{file} has no {name!r}; there are {', '.join(there) or 'none'}")


def _table_column(file: Path, name: str, header: bool | None, sheet: str) -> Any:
    """A column of a table.

    header: whether a row names the columns. None: it does, unless it contains a number, because it could then be an
    example, and a wrong guess would silently lose it.
    """
    import numpy as np

    from murmur.protocol.errors import OperatorError
    from murmur.tables.grid import is_number
    from murmur.tables.read import Format, read_table
    from murmur.tables.values import numbers_or_text

    told = Format(sheet=sheet, header=header)
    try:
        table = read_table(file, [name], told)
    except OperatorError:
        if header is not None or (table := read_table(file)).header:
            raise
    names = table.there if table.header else [cells[0] for cells in table.columns.values()]
    if header is None and (number := next(filter(is_number, names), None)):
        raise OperatorError(
            f"the first row of {file} has the number {number}: add --header if it has column names, "
            "or --no-header if it is an example; columns are then 1, 2, 3 …"
        )
    for note in table.notes:
        err.print(f"{plain(file.name)}: {plain(note)}; indices count the other rows", soft_wrap=True)
    values = numbers_or_text(name, table.columns[name], table.rows)
    if None in values:
        raise OperatorError(f"{file.name}, row {table.rows[values.index(None)]} has no {name}: complete or delete it")
    return np.array(values)
