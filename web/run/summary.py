"""Figures and charts for the run page, derived from a run's views. Pure functions, no clock."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.reasons import Why
from murmur.protocol.views import AssignmentView, Best, MetricPoint, RoundView, RunDetail, RunView

from .. import svg
from ..charts.plot import plot
from ..text import labels, refusals
from ..text.language import _, many
from ..text.reasons import translate_reason
from ..voices import Voice, confluence

STRIP_CELLS = 120  # with more rounds, neighbours share a cell
TABLE_CLIENTS = 40  # rows of the cohort's table; the others are only counted
SENT_STATES = ("uploaded", "counted")
PACE_ROUNDS = 12  # rounds to read for an estimate of the remaining time
MAIN_CHART_HEIGHT = 270  # pixels
CHART_HEIGHT = 170
METRIC_RANK = {"accuracy": 0, "loss": 1}  # these metrics come first, others in the recipe's order


@dataclass(frozen=True, kw_only=True, slots=True)
class PhaseStep:
    """A phase of the round; `state` is done, now or todo."""

    key: str
    word: str
    state: str


@dataclass(frozen=True, kw_only=True, slots=True)
class CohortCount:
    """The numbers of clients in a round.

    Attributes:
        asked: Those that were selected.
        left: Those that were not lost.
        sent: Those whose update has arrived.
        lost: Those that failed or were dropped.
        needed: The minimum for the sum; 0 if the round has groups, which have their own.
    """

    asked: int
    left: int
    sent: int
    lost: int
    needed: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Chart:
    """A metric with its chart.

    Attributes:
        newest: Its newest value.
        change: The difference from the value before that; None if there is only one.
        version: The version with the newest value.
        marked: The names of the clients that the marked points were measured without.
    """

    name: str
    newest: float
    change: float | None
    version: int
    picture: Markup
    best: Best | None
    marked: str = ""


def steps(round: RoundView | None, *, secure: bool, evaluate: bool = False) -> list[PhaseStep]:
    """Return the phases of a round, each marked as done, current or pending.

    All are pending if there is no round, or if its state is no phase, as after a failure.
    """
    # Each row of these tables begins with a round's state, in the order of the phases.
    phase_table = labels.SECURE if secure else labels.PLAIN
    keys = [row[0] for row in phase_table]
    state = round.state if round else ""
    if state == "committed":
        current_index = len(keys)
    elif state in keys:
        current_index = keys.index(state)
    else:
        current_index = -1

    phases: list[PhaseStep] = []
    for i, key in enumerate(keys):
        current_word, other_word = labels.phase(key, secure=secure, evaluate=evaluate) or (key, key)
        if i < current_index:
            phases.append(PhaseStep(key=key, word=other_word, state="done"))
        elif i == current_index:
            phases.append(PhaseStep(key=key, word=current_word, state="now"))
        else:
            phases.append(PhaseStep(key=key, word=other_word, state="todo"))
    return phases


def step_progress(round: RoundView) -> str:
    """Return how many clients have done their part of the current phase, as in "2 of 3"; empty if they have none."""
    count = cohort(round)
    if round.state == "collecting":
        return _("{n} of {of}", n=count.sent, of=count.asked)
    if round.state in ("keys", "shares", "agreeing", "revealing"):
        answered_count = sum(bool(assignment.answered) for assignment in round.assignments)
        return _("{n} of {of}", n=answered_count, of=count.left)
    return ""


def _measures_for_training(run: RunView) -> bool:
    return bool(run.recipe.strategy.measuring_rounds) and run.round < run.rounds


def position(detail: RunDetail) -> tuple[str, str]:
    """Return a run's progress in two parts: "Round 18", "of 25"; or "Final evaluation", "after 25 rounds"."""
    run = detail.run
    current = detail.current
    if run.recipe.run_kind.rules.rounds_are_limit:  # as for an analysis, which has no planned number of rounds
        progress = many(run.round, "round") if run.over else _("Round {n}", n=run.round + 1)
        return progress, ""

    if run.over:
        return many(run.round, "round"), _("of {n}", n=run.rounds) if run.known_rounds else ""
    if run.is_preparing:
        step = _("Shared values") if current and current.why.code is Why.VALUES_AWAITED else _("Preparation")
        return step, _("before {rounds}", rounds=many(run.rounds, "round")) if run.known_rounds else ""
    if current and current.kind == "evaluate" and not _measures_for_training(run):
        return _("Final evaluation"), _("after {rounds}", rounds=many(run.round, "round"))
    return _("Round {n}", n=min(run.round + 1, run.rounds)), _("of {n}", n=run.rounds)


def describe_preparation(round: RoundView | None) -> str:
    """Return a sentence about who works in round 0. Several sites count their examples, or compare their models."""
    if round is None or not round.assignments:
        return _("Choosing the sites that prepare the run.")
    first, *others = round.assignments
    if others:
        working = [assignment.client for assignment in round.assignments if assignment.state not in SENT_STATES]
        return _(
            "The sites start the code, and prepare the run. Not done: {clients}.",
            clients=refusals.names(working),
        )
    return _("{client} is preparing the run.", client=first.client)


def cohort(round: RoundView) -> CohortCount:
    """Count the clients of a round by their state."""
    lost = sum(assignment.lost for assignment in round.assignments)
    return CohortCount(
        asked=len(round.assignments),
        left=len(round.assignments) - lost,
        sent=sum(assignment.state in SENT_STATES for assignment in round.assignments),
        lost=lost,
        needed=0 if round.groups else round.threshold,
    )


def groups(round: RoundView) -> list[tuple[str, str]]:
    """Return a text and a tone for each group of a round: its size, or why it was dropped."""
    descriptions: list[tuple[str, str]] = []
    for group in round.groups:
        if group.left == group.clients:
            status = many(group.clients, "site")
            tone = "mute"
        elif group.left:
            status = _("{n} of {clients}", n=group.left, clients=many(group.clients, "site"))
            tone = "warn"
        else:
            status = translate_reason(group.why) or _("lost")
            tone = "bad"
        descriptions.append((_("Group {n}: {said}", n=group.n, said=status), tone))
    return descriptions


def waits_for(round: RoundView | None) -> str:
    """Say why a round waits for clients: before it begins, for slow ones, or to unmask its sum; otherwise return ""."""
    return translate_reason(round.why) if round and round.state in ("selecting", "collecting", "revealing") else ""


def only_awaits_turn(detail: RunDetail) -> bool:
    """Return whether a run waits for nothing but the end of another, so that nobody has to act."""
    return detail.current is not None and detail.current.why.code is Why.RUN_AHEAD and not detail.waits


def absent(round: RoundView) -> list[str]:
    """Return lines about the selected clients that did not contribute and their reasons, for a row of a table."""
    return refusals.absence_lines(
        (assignment.client, assignment.why) for assignment in round.assignments if assignment.lost
    )


def summed_before(round: RoundView) -> bool:
    """Return whether a client refused because the run repeats an earlier one with other clients."""
    return any(assignment.why.values.get("refusal") == "summed_before" for assignment in round.assignments)


def describe_loss_margin(count: CohortCount, *, secure: bool) -> tuple[str, str]:
    """Return a sentence about how many more clients the attempt can lose, and the sentence's tone."""
    if not count.asked:
        return _("The sites of this round are not chosen yet."), "mute"
    if not count.needed:
        return _("{clients} taking part.", clients=many(count.left, "site")), "mute"

    spare = count.left - count.needed
    clients = many(count.left, "site")
    if secure:
        consequence = _("this attempt is dropped and no update of it can be read")
    else:
        consequence = _("this attempt is tried again")

    if spare < 0:
        return _("{clients} left, {n} needed: {end}.", clients=clients, n=count.needed, end=consequence), "bad"
    if spare == 0 and not count.lost:
        return _("All {n} sites are needed. If one is lost, {end}.", n=count.left, end=consequence), "mute"
    if spare == 0:
        sentence = _("All {n} remaining sites are needed. If one more is lost, {end}.", n=count.left, end=consequence)
        return sentence, "warn"
    return _("{clients} taking part; the round can lose {n} more.", clients=clients, n=spare), "ok"


def shown_clients(round: RoundView) -> list[AssignmentView]:
    """Return the rows of the cohort's table: all by name, or the first of a large cohort, those with problems first."""
    if len(round.assignments) <= TABLE_CLIENTS:
        return sorted(round.assignments, key=lambda assignment: assignment.client)

    rank = {"failed": 0, "dropped": 0, "working": 1, "offered": 2, "uploaded": 3, "counted": 4}
    return sorted(round.assignments, key=lambda assignment: (rank[assignment.state], assignment.client))[:TABLE_CLIENTS]


def share(assignment: AssignmentView) -> float | None:
    """Return a client's progress from 0 to 1, or None if it is unknown."""
    if assignment.state in SENT_STATES:
        return 1.0
    if assignment.state == "working" and assignment.steps:
        return min(assignment.step / assignment.steps, 1.0)
    return None


def progress_strip(detail: RunDetail) -> Markup:
    """Draw one cell for each planned round of a run: done, failed, in progress or pending.

    With more than `STRIP_CELLS` rounds, neighbours share a cell. An analysis has no planned number, and gets no strip.
    """
    run = detail.run
    if run.recipe.run_kind.rules.rounds_are_limit:
        return Markup()

    failed_rounds = {round.n for round in detail.rounds if round.kind == "train" and round.state == "failed"}
    current_round = None
    if detail.current and detail.current.state != "committed" and not run.over:
        current_round = -(-detail.current.n // (1 + run.recipe.strategy.measuring_rounds))  # rounded up

    cells: list[svg.Cell] = []
    cell_count = min(run.rounds, STRIP_CELLS)
    for i in range(cell_count):
        first = run.rounds * i // cell_count + 1
        last = run.rounds * (i + 1) // cell_count
        cell_rounds = range(first, last + 1)

        if current_round in cell_rounds:
            tone = "now"
            status = _("paused") if run.state == "paused" else _("in progress")
        elif last <= run.round:  # the number of completed rounds
            tone = "ok"
            status = _("done")
        elif any(n in failed_rounds for n in cell_rounds):
            tone = "bad"
            status = _("failed")
        else:
            tone = "todo"
            status = _("not started")

        name = _("Round {n}", n=first) if first == last else _("Rounds {first} to {last}", first=first, last=last)
        cells.append(svg.Cell(tone=tone, title=_("{name}: {said}", name=name, said=status)))
    return svg.strip(cells, label=_("{n} of {of} rounds done", n=run.round, of=run.rounds))


def charts(detail: RunDetail, *, log: bool = False, partial: Mapping[int, set[str]] = {}) -> list[Chart]:
    """Return a chart for each metric with values: the run's main one, accuracy and loss, then the recipe's order.

    Args:
        detail: The run with its metrics.
        log: Whether the y axes are logarithmic.
        partial: By round, the clients that it lacks. The values that such a round measured are marked.
    """
    points_by_metric: dict[str, list[svg.Point]] = {}
    for measurement in detail.metrics:
        point = _make_point(measurement, counts_examples=not detail.run.is_script)
        points_by_metric.setdefault(measurement.name, []).append(point)

    recipe_metrics = detail.run.recipe.metrics
    names = [name for name in recipe_metrics if name in points_by_metric]
    names += [name for name in points_by_metric if name not in recipe_metrics]
    names.sort(key=lambda name: (name != detail.run.metric, _metric_rank(name)))

    metric_charts: list[Chart] = []
    for i, name in enumerate(names):
        points = sorted(points_by_metric[name], key=lambda point: point.x)
        height = CHART_HEIGHT if i else MAIN_CHART_HEIGHT
        metric_charts.append(_draw_chart(detail, name, points, height=height, log=log, missing_by_round=partial))
    return metric_charts


def _make_point(measurement: MetricPoint, *, counts_examples: bool) -> svg.Point:
    """Return a version's value as a point of a chart, with its tooltip."""
    value_text = labels.number(measurement.value)
    if measurement.count and counts_examples:
        note = _(
            "Version {n}: {value} over {count:,.0f} examples",
            n=measurement.version,
            value=value_text,
            count=measurement.count,
        )
    else:  # the number of examples is suppressed, or a script has only a weight
        note = _("Version {n}", n=measurement.version) + ": " + value_text
    return svg.Point(x=measurement.version, y=measurement.value, note=note)


def _draw_chart(
    detail: RunDetail,
    name: str,
    points: list[svg.Point],
    *,
    height: int,
    log: bool,
    missing_by_round: Mapping[int, set[str]],
) -> Chart:
    """Draw one metric by version, marking the best version and those that were measured without some clients.

    `points` has the version as x and the value as y. It is sorted by version and not empty.
    """
    oldest = points[0]
    newest = points[-1]
    best = detail.run.trained_best(name)

    missing_by_version: dict[float, set[str]] = {}
    for point in points:
        # Metrics of training come from the round that created the version, all others from the round after it.
        measuring_round = int(point.x) if name in OF_TRAINING else int(point.x) + 1
        if missing := missing_by_round.get(measuring_round):
            missing_by_version[point.x] = missing
    missing_clients = set[str]().union(*missing_by_version.values())

    label = _(
        "{metric} by version: {first} at version {from_n:.0f}, {newest} at version {n:.0f}",
        metric=name,
        first=labels.number(oldest.y),
        from_n=oldest.x,
        newest=labels.number(newest.y),
        n=newest.x,
    )
    # Fill at least a quarter of the axis, so that a long run's first rounds are visible.
    axis_end = min(detail.run.recipe.total_rounds, max(4 * newest.x, 8))
    series = svg.Series(name=name, points=points, best=best.version if best else None, marks=tuple(missing_by_version))
    picture = plot(
        [series], label=label, x_range=(oldest.x, max(axis_end, newest.x)), x_label=_("version"), height=height, log=log
    )

    return Chart(
        name=name,
        newest=newest.y,
        change=newest.y - points[-2].y if len(points) > 1 else None,
        version=int(newest.x),
        picture=picture,
        best=best,
        marked=refusals.names(sorted(missing_clients)),
    )


def main_metrics(names: Iterable[str], most: int | None = 2) -> list[str]:
    """Return the metrics that get columns in tables: accuracy and loss first, and at most `most` (None for all)."""
    return sorted(dict.fromkeys(names), key=_metric_rank)[:most]


def _metric_rank(name: str) -> int:
    return METRIC_RANK.get(name, 2)


def picture_of_sum(detail: RunDetail, round: RoundView | None) -> Markup:
    """Draw a round as one line for each client, and the sum in which the lines join. It is empty without any client.

    The picture shows whose update has arrived, who was lost, and whether the sum is known. Until the round's clients
    are chosen, it has those of the round before, and those that the run waits for.
    """
    run = detail.run
    masked = run.recipe.secure.on
    if round is None or not round.assignments:
        earlier = next((earlier.assignments for earlier in reversed(detail.rounds) if earlier.assignments), ())
        names = sorted({assignment.client for assignment in earlier} | {wait.client for wait in detail.waits})
        lines = [Voice(name=name, state="waiting") for name in names]
        label = _("The sites of this round are not chosen yet.")
        return confluence(lines, label=label, sum_state="hidden") if lines else Markup()

    line_states = {"failed": "lost", "dropped": "lost", "uploaded": "sent", "counted": "sent"}
    lines = [
        Voice(name=assignment.client, state=line_states.get(assignment.state, "waiting"))
        for assignment in round.assignments
    ]

    count = cohort(round)
    numbers = {"n": count.sent, "of": count.asked, "lost": count.lost}
    is_summed = round.state in ("aggregating", "committed")
    if not masked:
        label = _("{n} of {of} updates received, {lost} lost", **numbers)
    elif is_summed:
        label = _("{n} of {of} masked updates received, {lost} lost, the sum is unmasked", **numbers)
    else:
        label = _("{n} of {of} masked updates received, {lost} lost, the sum is still masked", **numbers)
    return confluence(lines, label=label, sum_state="open" if is_summed else "hidden", masked=masked)
