"""`murmur compare`: simulates several algorithms with several seeds, and prints a table with intervals."""

import os
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.options import (
    Init,
    Json,
    Option,
    PartitionName,
    Plain,
    RecipeFile,
    Rounds,
    SecureMode,
    Set,
    Sites,
    parse_changes,
    parse_secure,
    parse_values,
)
from murmur.commands.output import FAILED, err, exit_on_error, out, plain, print_json
from murmur.commands.simulation.simulate import command_for_store
from murmur.protocol.partitions import with_partition


@exit_on_error()
def compare_algorithms(
    federation: Annotated[
        str, typer.Argument(help="the target of `murmur simulate`; a function with a parameter `seed` gets each seed")
    ],
    algorithms: Annotated[
        list[str],
        typer.Argument(
            help="names or files, perhaps with options: fedavg fedprox:mu=0.01 mine.py:train.lr=0.05. A "
            "script's own arguments follow after --"
        ),
    ],
    seeds: Annotated[int, typer.Option(min=1, help="number of seeds, from 0")] = 3,
    metric: Annotated[
        str, typer.Option(help="name, name:min or name:max \\[default: accuracy if it is measured, otherwise loss]")
    ] = "",
    target: Annotated[
        float | None, typer.Option(help="report the rounds and bytes until the metric reaches this value")
    ] = None,
    best: Annotated[bool, typer.Option("--best", help="compare each run's best value, not its final one")] = False,
    clients: Sites = None,
    partition: PartitionName = "",
    rounds: Rounds = None,
    cohort: Annotated[int | None, typer.Option(min=0, help="clients per round; 0: all")] = None,
    secure: SecureMode = None,
    backend: Annotated[str, typer.Option(help="as for `murmur simulate`")] = "auto",
    world: Annotated[str | None, typer.Option(help="simulate time: hospitals, laptops, phones, or a TOML file")] = None,
    option: Option = None,
    set_: Set = None,
    test_clients: Annotated[
        int, typer.Option(min=0, help="number of clients that do not train and whose test data measures the metric")
    ] = 0,
    test_task: Annotated[
        str, typer.Option(help="file.py:name of a task, or of a pair of inputs and targets, that measures it instead")
    ] = "",
    test_every: Annotated[int, typer.Option(min=1, help="rounds between tests")] = 1,
    jobs: Annotated[int, typer.Option(min=0, help="simulations at a time; 0: as many as cores and memory allow")] = 1,
    folder: Annotated[
        Path, typer.Option("--dir", help="folder for the results; the same command continues there")
    ] = Path("murmur-compare"),
    data: Annotated[Path | None, typer.Option(help="data folder that stores the runs \\[default: murmur-data]")] = None,
    json_: Json = False,
    recipe_file: RecipeFile = None,
    plain_: Plain = False,
    init: Init = None,
) -> None:
    """Simulate several algorithms with the same seeds, and write a table with intervals, and curves with bands."""
    from murmur.commands.model.evaluate import print_section
    from murmur.commands.simulation.compare_call import CompareCall
    from murmur.commands.simulation.sweep_processes import run_in_processes
    from murmur.simulation.search.compare import run_comparison
    from murmur.simulation.sigterm import ended_by_sigterm
    from murmur.web.paper.table_formats import split_tables

    secure = parse_secure(secure, plain=plain_)
    call = CompareCall(
        federation=federation,
        algorithms=algorithms,
        clients=clients,
        rounds=rounds,
        cohort=cohort,
        secure=secure,
        backend=backend,
        world=world,
        options=with_partition(parse_values(option), partition),
        changes=parse_changes(set_),
        test_clients=test_clients,
        test_task=test_task,
        test_every=test_every,
        recipe_file=recipe_file,
        init=init,
        folder=folder,
        store=data or Path(os.environ.get("MURMUR_DATA", "murmur-data")),
    )
    experiment, candidates = call.load()
    in_processes = partial(run_in_processes, command_of=call.command_of, logs=folder / "logs", jobs=jobs)

    try:
        # Turn SIGTERM into SystemExit, so that the cleanup runs as it does for Ctrl-C.
        with ended_by_sigterm():
            comparison = run_comparison(
                experiment,
                candidates,
                seeds,
                metric=metric,
                target=target,
                best=best,
                folder=folder,
                store=call.store,
                progress=not json_,
                runner=None if jobs == 1 else in_processes,
            )
    except KeyboardInterrupt:
        err.print("interrupted: repeat the command to continue")
        raise

    if json_:
        print_json(comparison.to_json() | {"folder": str(folder)})
    else:
        print_section(split_tables(comparison.section, out.width))
        out.print(f"\n[bold]{plain(str(folder))}[/] has the curves, and the table as LaTeX, Markdown and CSV.")
        serve = command_for_store("coordinator", "serve", data=call.store)
        out.print(f"[bold]{serve}[/] shows them at {plain(comparison.dashboard_path)}", soft_wrap=True)
    raise typer.Exit(FAILED if comparison.failures else 0)
