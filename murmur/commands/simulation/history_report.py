"""Prints the result of a simulation."""

from typing import TYPE_CHECKING, Any

from murmur.commands.output import err, out, plain, print_table

if TYPE_CHECKING:
    from murmur.simulation import History

MAX_TABLE_ROWS = 30  # a longer table of versions is sampled
SAMPLED_ROWS = 20


def show_history(history: History, *, ideal: bool, may_vectorize: bool) -> None:
    """Print a simulation's versions, duration, best version, warnings and privacy cost.

    `ideal` says that it computed the result of secure aggregation without masks. The backend of a built-in task is not
    explained, because the user has chosen neither its code nor its default settings.
    """
    from murmur.commands.run.report import show_privacy
    from murmur.commands.simulation.world_report import show_world
    from murmur.commands.training_note import print_training
    from murmur.privacy.dp.plan import view_of

    _show_versions(history, ideal=ideal)
    seconds = sum(round_.seconds for round_ in history.rounds)
    why_not_vectorized = f": {plain(history.unsuited)}" if history.unsuited and may_vectorize else ""
    out.print(f"{_describe_rounds(history)} in {seconds:.1f} s, {history.backend}{why_not_vectorized}", soft_wrap=True)
    print_training(history.optimizer, history.recipe, history.provenance)

    validation_metric = history.recipe.selects_by
    best_version = history.best
    if best_version is not None:
        metrics = ", ".join(f"{name} {value:.4g}" for name, value in sorted(history.versions[best_version].items()))
        out.print(f"best version by {validation_metric}: {best_version}, with {metrics}", soft_wrap=True)
    elif validation_metric:
        err.print(f'[yellow]no client measured {validation_metric}[/]: give the task data("validation")')

    if history.world:
        show_world(history.world)
    _show_warnings(history)

    # The ledger has the cost of noise in the sums. Clients that add noise while training each have their own epsilon.
    if history.ledger:
        # "pld" is the accountant that is tighter and slower than RDP.
        show_privacy(view_of(history.recipe, history.ledger, "pld"))
    if epsilons := [epsilon.value for epsilon in history.epsilons().values()]:
        out.print(
            f"epsilon {min(epsilons):.3g} to {max(epsilons):.3g} at delta {history.recipe.dp.delta:g}, per training "
            f"example, {len(epsilons)} clients (RDP); it does not protect the metrics above"
        )


def _describe_rounds(history: History) -> str:
    from murmur.web.text.language import many

    training_rounds = history.training_rounds[-1]
    measuring_rounds = len(history.rounds) - training_rounds
    if measuring_rounds:
        return f"{many(training_rounds, 'training round')} and {measuring_rounds} that only measured"
    return many(training_rounds, "round")


def _show_versions(history: History, *, ideal: bool) -> None:
    """Print a table of each version's simulated time, training loss, metrics and central test results.

    For a long run, it has evenly spaced versions from the first to the last.
    """
    from murmur.protocol.messages import TRAIN_LOSS
    from murmur.web.text.labels import format_duration

    metric_names = sorted(history.final)
    world = history.world
    tests = history.tests
    test_names = sorted({name for test_metrics in tests.values() for name in test_metrics})
    # The column "after": the simulated time from the start of the run to each version.
    times = [format_duration(elapsed_s) for elapsed_s in world.versions_s] if world else []
    train_losses = [None, *(round_.train_loss if round_.trained else None for round_ in history.rounds)]

    # The column "training rounds" is only shown if it differs from the versions' numbers.
    training_rounds = history.training_rounds
    shows_rounds = not all(round_.trains for round_ in history.rounds)

    rows: list[tuple[Any, ...]] = []
    for version, metrics in enumerate(history.versions):
        round_cells = [training_rounds[version]] if shows_rounds else []
        time_cells = [times[version]] if version < len(times) else []
        metric_cells = [metrics.get(name) for name in metric_names]
        test_cells = [tests.get(version, {}).get(name) for name in test_names]
        rows.append((version, *round_cells, *time_cells, train_losses[version], *metric_cells, *test_cells))
    if len(rows) > MAX_TABLE_ROWS:
        last = len(rows) - 1
        rows = [rows[round(i * last / (SAMPLED_ROWS - 1))] for i in range(SAMPLED_ROWS)]

    if ideal:
        masking = "ideal sums"
    elif history.recipe.secure.on:
        masking = "masked"
    else:
        masking = "plain"
    round_columns = ["training rounds"] if shows_rounds else []
    time_columns = ["after"] if world else []
    test_columns = [f"test {name}" for name in test_names]
    strategy = history.recipe.strategy
    method = "totals" if history.recipe.totals else strategy.flower or strategy.name
    print_table(
        f"{history.clients} clients, {method}, {masking}",
        ("version", *round_columns, *time_columns, TRAIN_LOSS, *metric_names, *test_columns),
        rows,
    )


def _show_warnings(history: History) -> None:
    """Warn if the simulation ended early, or had rounds that changed no weight."""
    from murmur.protocol.reasons import Why, as_reason
    from murmur.rounds.steps import why_unmoved

    if as_reason(history.ended).code is Why.TARGET_REACHED:
        out.print(plain(history.ended), soft_wrap=True)
    elif history.ended:
        err.print(f"[bold red]ended early[/]: {plain(history.ended)}", soft_wrap=True)

    if unchanged := [round_.n for round_ in history.rounds if not round_.moved]:
        warning = (
            f"{len(unchanged)} of {len(history.rounds)} rounds changed no weight, the first is round {unchanged[0]}"
        )
        out.print(f"[yellow]{warning}[/]: {why_unmoved(history.recipe)}", soft_wrap=True)
