"""Figures and charts for the run page, derived from a run's views. Pure functions, no clock."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime

from markupsafe import Markup

from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.views import AssignmentView, Best, RoundView, RunDetail

from .. import svg
from ..charts.plot import plot
from ..text import labels, refusals
from ..text.language import _, many
from ..text.reasons import told

STRIP_CELLS = 120  # with more rounds, neighbours share a cell
TABLE_CLIENTS = 40  # rows of the cohort's table; the others are only counted
SENT = ("uploaded", "counted")
PACE_ROUNDS = 12  # used to estimate the remaining time
SPARK_VALUES = 80
FIRST = {"accuracy": 0, "loss": 1}  # these metrics come first, others in the recipe's order


@dataclass(frozen=True, kw_only=True, slots=True)
class PhaseStep:
    """A phase of the round; `state` is done, now or todo."""

    key: str
    word: str
    state: str


@dataclass(frozen=True, kw_only=True, slots=True)
class CohortCount:
    """Numbers of clients: selected, remaining, sent, lost; and the minimum for the sum (0: groups have their own)."""

    asked: int
    left: int
    sent: int
    lost: int
    needed: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Chart:
    """A metric with its newest value, its last change, and its chart."""

    name: str
    newest: float
    change: float | None
    version: int
    picture: Markup
    ink: str
    best: Best | None
    marked: str = ""  # the clients that the marked points lack


def steps(round: RoundView | None, *, secure: bool) -> list[PhaseStep]:
    """The phases of a round with the current one marked; all are pending if there is no round."""
    table = labels.SECURE if secure else labels.PLAIN
    state = round.state if round else ""
    evaluate = bool(round and round.kind == "evaluate")
    order = [row[0] for row in table]
    at = len(order) if state == "committed" else order.index(state) if state in order else -1
    found: list[PhaseStep] = []
    for i, key in enumerate(order):
        now, done = labels.phase(key, secure=secure, evaluate=evaluate) or (key, key)
        place = "done" if i < at else "now" if i == at else "todo"
        found.append(PhaseStep(key=key, word=now if place == "now" else done, state=place))
    return found


def position(detail: RunDetail) -> tuple[str, str]:
    """A run's progress in two parts: "Round 18", "of 25"; or "Final evaluation", "after 25 rounds"."""
    run = detail.run
    current = detail.current
    if run.recipe.run_kind.rules.rounds_are_limit:
        return many(run.round, "round") if run.over else _("Round {n}", n=run.round + 1), ""
    if run.over:
        return many(run.round, "round"), _("of {n}", n=run.rounds)
    if not run.has_model:
        return _("First model"), _("before {rounds}", rounds=many(run.rounds, "round"))
    if current and current.kind == "evaluate":
        return _("Final evaluation"), _("after {rounds}", rounds=many(run.round, "round"))
    return _("Round {n}", n=min(run.round + 1, run.rounds)), _("of {n}", n=run.rounds)


def creating(round: RoundView | None) -> str:
    """Who creates the run's first model, as a sentence."""
    if round is None or not round.assignments:
        return _("Choosing a client to create the first model.")
    return _("{client} is creating the first model.", client=round.assignments[0].client)


def cohort(round: RoundView) -> CohortCount:
    lost = sum(a.lost for a in round.assignments)
    return CohortCount(
        asked=len(round.assignments),
        left=len(round.assignments) - lost,
        sent=sum(a.state in SENT for a in round.assignments),
        lost=lost,
        needed=0 if round.groups else round.threshold,
    )


def groups(round: RoundView) -> list[tuple[str, str]]:
    """Each group's size, or why it was dropped, with a tone; empty without groups."""
    found: list[tuple[str, str]] = []
    for g in round.groups:
        if g.left == g.clients:
            found.append((_("Group {n}: {said}", n=g.n, said=many(g.clients, "client")), "mute"))
        elif g.left:
            said = _("{n} of {clients}", n=g.left, clients=many(g.clients, "client"))
            found.append((_("Group {n}: {said}", n=g.n, said=said), "warn"))
        else:
            found.append((_("Group {n}: {said}", n=g.n, said=told(g.why) or _("lost")), "bad"))
    return found


def waits_for(round: RoundView | None) -> str:
    """Why a round waits for clients to come online, before it begins or to unmask its sum; empty otherwise."""
    return told(round.why) if round and round.state in ("selecting", "revealing") else ""


def absent(round: RoundView) -> list[str]:
    """Selected clients that did not contribute, with the reason, for a row of a table."""
    return refusals.absent((a.client, a.why) for a in round.assignments if a.lost)


def summed_before(round: RoundView) -> bool:
    """Whether a client refused because the run repeats an earlier one with other clients."""
    return any(a.why.values.get("refusal") == "summed_before" for a in round.assignments)


def standing(count: CohortCount, *, secure: bool) -> tuple[str, str]:
    """A sentence with its tone: how many more losses the attempt can tolerate."""
    if not count.asked:
        return _("The clients of this round are not chosen yet."), "mute"
    if not count.needed:
        return _("{clients} taking part.", clients=many(count.left, "client")), "mute"
    spare = count.left - count.needed
    clients = many(count.left, "client")
    end = _("this attempt is dropped and no update of it can be read") if secure else _("this attempt is tried again")
    if spare < 0:
        return _("{clients} left, {n} needed: {end}.", clients=clients, n=count.needed, end=end), "bad"
    if spare == 0:
        said = _("All {n} remaining clients are needed. If one more is lost, {end}.", n=count.left, end=end)
        return said, "warn"
    return _("{clients} taking part; the round can lose {n} more.", clients=clients, n=spare), "ok"


def shown_clients(round: RoundView) -> list[AssignmentView]:
    """The rows of the cohort's table: all by name, or for a large cohort those with problems first."""
    if len(round.assignments) <= TABLE_CLIENTS:
        return sorted(round.assignments, key=lambda a: a.client)
    rank = {"failed": 0, "dropped": 0, "working": 1, "offered": 2, "uploaded": 3, "counted": 4}
    return sorted(round.assignments, key=lambda a: (rank[a.state], a.client))[:TABLE_CLIENTS]


def share(a: AssignmentView) -> float | None:
    """A client's progress, 0 to 1; None if unknown."""
    if a.state in SENT:
        return 1.0
    return min(a.step / a.steps, 1.0) if a.state == "working" and a.steps else None


def remaining_s(detail: RunDetail, now: datetime) -> float | None:
    """Estimated seconds until the run's last round, from the pace of its last ten; None if unknown.

    It is unknown before two rounds are done, while the run is paused, and while it waits for clients.
    """
    run = detail.run
    done = [r for r in detail.rounds if r.kind == "train" and r.state == "committed" and r.closed_at][-11:]
    if run.state != "running" or waits_for(detail.current) or len(done) < 2:
        return None
    first = done[0].closed_at
    last = done[-1].closed_at
    assert first is not None and last is not None
    pace_s = (last - first).total_seconds() / (len(done) - 1)
    # a round that takes longer than usual does not delay the estimated end
    since_s = min((now - last).total_seconds(), pace_s)
    return max(0.0, pace_s * (run.rounds - run.round) - since_s)


def progress_strip(detail: RunDetail) -> Markup:
    """One cell per round of the run: done, failed, in progress or pending. An analysis has no planned number."""
    run = detail.run
    if run.recipe.run_kind.rules.rounds_are_limit:
        return Markup()
    failed = {r.n for r in detail.rounds if r.kind == "train" and r.state == "failed"}
    going_on = detail.current and detail.current.state != "committed" and not run.over
    current = detail.current.n if detail.current and going_on else None
    cells: list[svg.Cell] = []
    count = min(run.rounds, STRIP_CELLS)
    for i in range(count):
        first = run.rounds * i // count + 1
        last = run.rounds * (i + 1) // count
        held = range(first, last + 1)
        tone = "todo"
        said = _("not started")
        if current in held:
            tone = "now"
            said = _("paused") if run.state == "paused" else _("in progress")
        elif last <= run.round:
            tone = "ok"
            said = _("done")
        elif any(n in failed for n in held):
            tone = "bad"
            said = _("failed")
        name = _("Round {n}", n=first) if first == last else _("Rounds {first} to {last}", first=first, last=last)
        cells.append(svg.Cell(tone=tone, title=_("{name}: {said}", name=name, said=said)))
    return svg.strip(cells, label=_("{n} of {of} rounds done", n=run.round, of=run.rounds))


def charts(detail: RunDetail, *, log: bool = False, partial: Mapping[int, set[str]] = {}) -> list[Chart]:
    """A chart for each metric with values; accuracy and loss first.

    log: with logarithmic y axes. partial: by round, the clients that it lacks.
    """
    by_name: dict[str, list[svg.Point]] = {}
    for m in detail.metrics:
        note = _(
            "Version {n}: {value} over {count:,.0f} examples", n=m.version, value=labels.number(m.value), count=m.count
        )
        note = note if m.count else _("Version {n}", n=m.version) + ": " + labels.number(m.value)  # a hidden count is 0
        by_name.setdefault(m.name, []).append(svg.Point(x=m.version, y=m.value, note=note))
    wanted = list(detail.run.recipe.metrics)
    wanted += [n for n in by_name if n not in wanted]
    found: list[Chart] = []
    for name in sorted((n for n in wanted if n in by_name), key=lambda n: FIRST.get(n, 2)):
        points = sorted(by_name[name], key=lambda p: p.x)
        newest = points[-1]
        best = detail.run.best.get(name)
        ink = {0: "a", 1: "b"}.get(FIRST.get(name, 2), "cd"[len(found) % 2])
        label = _(
            "{metric} by version: {first} at version {from_n:.0f}, {newest} at version {n:.0f}",
            metric=name,
            first=labels.number(points[0].y),
            from_n=points[0].x,
            newest=labels.number(newest.y),
            n=newest.x,
        )
        # Fill at least a quarter of the axis, so that a long run's first rounds are visible.
        end = min(detail.run.rounds, max(4 * newest.x, 8))
        marks = {p.x: absent for p in points if (absent := partial.get(int(p.x) + (name not in OF_TRAINING)))}
        picture = plot(
            [svg.Series(name=name, points=points, ink=ink, best=best.version if best else None, marks=tuple(marks))],
            label=label,
            x_range=(points[0].x, max(end, newest.x)),
            x_label=_("version"),
            log=log,
        )
        change = newest.y - points[-2].y if len(points) > 1 else None
        found.append(
            Chart(
                name=name,
                newest=newest.y,
                change=change,
                version=int(newest.x),
                picture=picture,
                ink=ink,
                best=best,
                marked=refusals.names(sorted(set[str]().union(*marks.values()))),
            )
        )
    return found


def main_metrics(names: Iterable[str], most: int | None = 2) -> list[str]:
    """The two metrics that have columns in tables."""
    return sorted(dict.fromkeys(names), key=lambda n: FIRST.get(n, 2))[:most]


def trend(detail: RunDetail, name: str) -> list[float]:
    """The values of one metric by version, for a sparkline; a sample at equal distances if there are many versions."""
    points = sorted((m for m in detail.metrics if m.name == name), key=lambda m: m.version)
    count = points[-1].version + 1 if points else 1
    return list({m.version * SPARK_VALUES // max(count, SPARK_VALUES): m.value for m in points}.values())


def picture_of_sum(round: RoundView) -> Markup:
    """The cohort as lines that join in a sum; shows masked and interrupted lines, and whether the sum is unmasked."""
    opened = round.state in ("aggregating", "committed")
    state = {"failed": "lost", "dropped": "lost", "uploaded": "sent", "counted": "sent"}
    voices = [svg.Voice(name=a.client, state=state.get(a.state, "waiting")) for a in round.assignments]
    count = cohort(round)
    said = {"n": count.sent, "of": count.asked, "lost": count.lost}
    if opened:
        label = _("{n} of {of} masked updates received, {lost} clients lost, the sum is unmasked", **said)
    else:
        label = _("{n} of {of} masked updates received, {lost} clients lost, the sum is still masked", **said)
    return svg.confluence(voices, label=label, sum_state="open" if opened else "hidden")
