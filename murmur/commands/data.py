"""`murmur data`: divide a data set among the clients of a simulation."""

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.options import Json
from murmur.commands.output import err, exit_on_error, out, plain, print_json, print_table
from murmur.commands.table import Sheet

if TYPE_CHECKING:
    from murmur.simulation.partitioning import Partition

data = typer.Typer(help="Data for simulations.", no_args_is_help=True, suggest_commands=False)
MAX_CLIENTS_IN_TABLE = 12  # the chart shows more
MAX_CLASSES_IN_TABLE = 20  # with more, the counts by class are left out


class Method(StrEnum):
    """The ways to divide a data set. Each is a function in `murmur.simulation.partitioning`."""

    IID = "iid"
    DIRICHLET = "dirichlet"
    SHARDS = "shards"
    QUANTITY = "quantity"
    FEATURE = "feature"
    GROUP = "group"


@data.callback()
def _group() -> None:
    """Make `data` a group, so that its only command keeps its name."""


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
    save: Annotated[Path | None, typer.Option("--out", help="file for each client's indices (.npz)")] = None,
    json_: Json = False,
) -> None:
    """Divide a data set among clients and show each client's share. The same seed gives the same result."""
    import numpy as np

    from murmur.protocol.errors import OperatorError
    from murmur.simulation.data.partition_picture import picture
    from murmur.simulation.partitioning import METHODS

    with exit_on_error():
        values = _read_column(file, column, header, sheet)
        # The output counts each client's examples by class, if the classes are known.
        if labels:
            class_labels = _read_column(file, labels, header, sheet)
        elif method in ("dirichlet", "shards"):
            class_labels = values
        else:
            class_labels = None

        if method == "group":
            ungrouped = [row for row, value in enumerate(values) if str(value) == ""]
            if ungrouped:
                raise OperatorError(
                    f"{len(ungrouped)} examples have no {column}, the first is example {ungrouped[0]}: name a client"
                )

        arguments_by_method: dict[str, dict[str, Any]] = {
            "iid": {"clients": clients, "seed": seed},
            "dirichlet": {"clients": clients, "alpha": alpha, "seed": seed, "smallest": smallest},
            "shards": {"clients": clients, "per_client": per_client, "seed": seed},
            "quantity": {"clients": clients, "sigma": sigma, "seed": seed, "smallest": smallest},
            "feature": {"clients": clients, "mix": mix, "seed": seed},
            "group": {"smallest": smallest},
        }
        count_or_values = len(values) if method in ("iid", "quantity") else values
        division = METHODS[method](count_or_values, **arguments_by_method[method])

        if plot:
            plot.write_text(picture(division, class_labels))
        if save:
            client_names = division.names or [str(k) for k in range(len(division))]
            indices_by_client: dict[str, Any] = dict(zip(client_names, division.parts, strict=True))
            np.savez(save, **indices_by_client)
        statistics = division.facts(class_labels)

    if json_:
        print_json({"described": division.described, **statistics})  # "described": the division in words
        return
    _print_partition(division, class_labels, statistics)


def _print_partition(division: Partition, labels: Any, statistics: dict[str, float]) -> None:
    """Print a table of the first clients, and a summary of all.

    `labels` has the class of each example, or is None. `statistics` has the clients' sizes and, with labels, "skew":
    the mean total variation distance between a client's class distribution and the overall one.
    """
    out.print(plain(division.described))

    class_counts = division.counts(labels) if labels is not None else None  # a row per client, a column per class
    rows: list[list[str]] = []
    for k, size in enumerate(division.sizes.tolist()[:MAX_CLIENTS_IN_TABLE]):
        by_class = ""
        if class_counts is not None and class_counts.shape[1] <= MAX_CLASSES_IN_TABLE:
            by_class = " ".join(map(str, class_counts[k].tolist()))
        client_name = division.names[k] if division.names else str(k)
        rows.append([client_name, str(size), by_class])
    print_table(title="", columns=["client", "examples", "by class"], rows=rows)
    if len(division) > MAX_CLIENTS_IN_TABLE:
        out.print(f"and {len(division) - MAX_CLIENTS_IN_TABLE} more clients")

    skew = ""
    if "skew" in statistics:
        skew = f", classes lie {statistics['skew']:.2f} from the whole's mix (0: the same, 1: apart)"
    sizes = f"{statistics['smallest']:.0f} to {statistics['largest']:.0f} examples, median {statistics['median']:.0f}"
    out.print(f"{sizes}{skew}")


def _read_column(file: Path, name: str, header: bool | None, sheet: str) -> Any:
    """Return an array of an .npz file, or a column of a table, by its name.

    Raises:
        OperatorError: The file can't be read, or lacks the name. The message then lists the names that it has.
    """
    import numpy as np

    from murmur.protocol.errors import OperatorError

    if file.suffix != ".npz":
        return _read_table_column(file, name, header, sheet)

    try:
        with np.load(file, allow_pickle=False) as arrays:
            array_names = list(arrays.files)
            if name in array_names:
                return arrays[name]
    except OSError as error:
        raise OperatorError(f"cannot read {file}: {error.strerror or error}") from None
    except ValueError as error:
        raise OperatorError(f"{file} is not an .npz with plain arrays: {error}") from None
    raise OperatorError(f"{file} has no {name!r}; there are {', '.join(array_names) or 'none'}")


def _read_table_column(file: Path, name: str, header: bool | None, sheet: str) -> Any:
    """Return a column of a table as an array of numbers or of text.

    `header` says whether a row names the columns. If it is None, a first row with a number is refused: that row could
    be an example, and a wrong guess would silently lose it.

    Raises:
        OperatorError: The table can't be read, its header is ambiguous, the column is missing, or a column of numbers
            lacks a value.
    """
    import numpy as np

    from murmur.protocol.errors import OperatorError
    from murmur.tables.grid import is_number
    from murmur.tables.read import Format, read_table
    from murmur.tables.values import numbers_or_text

    stated_format = Format(sheet=sheet, header=header)
    try:
        table = read_table(file, [name], stated_format)
    except OperatorError:
        if header is not None:
            raise
        # The column may be missing because the table has no names at all.
        table = read_table(file)
        if table.header:  # the number of the row with the names, if there is one
            raise

    first_row = table.header_names if table.header else [cells[0] for cells in table.columns.values()]
    if header is None and (number := next(filter(is_number, first_row), None)):
        raise OperatorError(
            f"the first row of {file} has the number {number}: add --header if it has column names, "
            "or --no-header if it is an example; columns are then 1, 2, 3 …"
        )
    for note in table.notes:
        err.print(f"{plain(file.name)}: {plain(note)}; indices count the other rows", soft_wrap=True)

    values = numbers_or_text(name, table.columns[name], table.rows)
    if None in values:
        row_number = table.rows[values.index(None)]
        raise OperatorError(f"{file.name}, row {row_number} has no {name}: complete or delete it")
    return np.array(values)
