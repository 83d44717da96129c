"""Participation of each client in a run: a strip of the rounds, how often it contributed, and why it was missing."""

from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.reasons import Why
from murmur.protocol.views import AssignmentView, RunDetail

from .. import svg
from ..text import labels
from ..text.language import _, many
from ..text.refusals import client_reason_text
from ..text.refusals import names as list_names

ROUNDS = 60  # maximum length of the strip, the newest rounds
ROWS = 30  # maximum number of clients in the table


@dataclass(frozen=True, kw_only=True, slots=True)
class ClientParticipation:
    """One client's row in the table of participation.

    Attributes:
        strip: A picture with one cell for each round.
        counted: The number of rounds that it contributed to.
        asked: The number of rounds that it was expected in.
        missed: The last round that it missed, with the reason; empty if it missed none.
    """

    client: str
    strip: Markup
    counted: int
    asked: int
    missed: str

    @property
    def seldom(self) -> bool:
        """Whether it was missing more often than it contributed."""
        return 2 * self.counted < self.asked


@dataclass(frozen=True, kw_only=True, slots=True)
class Participation:
    """The table of participation.

    Attributes:
        more: The number of clients that have no row.
        first: The number of the first round that the table covers; 0 if there is none.
        last: The number of the last such round.
    """

    rows: list[ClientParticipation]
    more: int
    first: int
    last: int
    absences: str = ""  # a sentence about the clients that missed rounds


def participation_table(detail: RunDetail) -> Participation:
    """Return how each client took part in the newest committed training rounds of a run.

    Clients are sorted by name. If there are more than `ROWS`, those that were missing most often are listed.
    """
    rounds = [round for round in detail.rounds if round.kind == "train" and round.state == "committed"][-ROUNDS:]
    cohorts = [{assignment.client: assignment for assignment in round.assignments} for round in rounds]
    clients = sorted({client for cohort in cohorts for client in cohort})
    asks_everyone = _asks_everyone(detail)

    rows: list[ClientParticipation] = []
    for client in clients:
        history = [(round.n, cohort.get(client)) for round, cohort in zip(rounds, cohorts, strict=True)]
        rows.append(_summarize_client(client, _with_late_work(history), asks_everyone))
    if len(rows) > ROWS:
        rows.sort(key=lambda row: (row.counted - row.asked, row.client))

    absentees: list[str] = []
    for row in rows:
        if asks_everyone and row.missed:
            attendance = _("{n} of {of}", n=row.counted, of=row.asked)
            absentees.append(f"{row.client} ({attendance})")

    first = rounds[0].n if rounds else 0
    last = rounds[-1].n if rounds else 0
    absences = _(
        "Not in all of rounds {first} to {last}: {clients}", first=first, last=last, clients=list_names(absentees)
    )
    return Participation(
        rows=rows[:ROWS], more=max(0, len(rows) - ROWS), first=first, last=last, absences=absences if absentees else ""
    )


def left_out(detail: RunDetail) -> dict[int, set[str]]:
    """Return, by committed round, the run's clients that have no part in its metrics: absent and late ones.

    The result is empty for simulations, and if rounds draw a cohort, because every round is then a sample.
    """
    rounds = [round for round in detail.rounds if round.state == "committed" and _asks_everyone(detail)]
    all_clients = {assignment.client for round in rounds for assignment in round.assignments}

    missing: dict[int, set[str]] = {}
    for round in rounds:
        contributors = {assignment.client for assignment in round.assignments if assignment.state == "counted"}
        missing[round.n] = all_clients - contributors

    for round in rounds:
        for assignment in round.assignments:
            if assignment.why.code is Why.COUNTED_LATE:
                missing.setdefault(int(assignment.why.values["n"]), set()).add(assignment.client)
    return missing


def _asks_everyone(detail: RunDetail) -> bool:
    """Return whether this is a real run whose rounds invite all available clients instead of a sample."""
    return not detail.run.recipe.cohort.size and not detail.run.simulation


def _with_late_work(history: list[tuple[int, AssignmentView | None]]) -> list[tuple[int, AssignmentView | None]]:
    """Return a client's rounds with a late assignment also in the following rounds that did not invite it."""
    filled: list[tuple[int, AssignmentView | None]] = []
    late_work = None
    for n, assignment in history:
        if assignment is not None:
            late_work = assignment if assignment.kept_training else None
        filled.append((n, assignment or late_work))
    return filled


def _summarize_client(
    client: str, history: list[tuple[int, AssignmentView | None]], asks_everyone: bool
) -> ClientParticipation:
    """Count the rounds that a client contributed to and missed, and draw them as a strip.

    Args:
        client: The client's name.
        history: Each round's number, with the client's assignment or None if the round did not invite it.
        asks_everyone: Whether rounds invite all available clients. After its first round, the client has then missed
            the rounds that did not invite it.
    """
    first_round = next(n for n, assignment in history if assignment is not None)
    expected = [
        (n, assignment) for n, assignment in history if assignment is not None or (asks_everyone and n > first_round)
    ]
    missed = [(n, assignment) for n, assignment in expected if assignment is None or assignment.state != "counted"]
    counted = len(expected) - len(missed)

    last_miss = ""
    if missed:
        n, assignment = missed[-1]
        last_miss = _("round {n}: {why}", n=n, why=_explain_miss(assignment))

    cells = [_round_cell(n, assignment) for n, assignment in history]
    label = _(
        "{client} is in {n} of {versions}",
        client=client,
        n=counted,
        versions=many(len(expected), "version"),
    )
    return ClientParticipation(
        client=client, strip=svg.strip(cells, label=label), counted=counted, asked=len(expected), missed=last_miss
    )


def _explain_miss(assignment: AssignmentView | None) -> str:
    """Say briefly why a client missed a round. If no reason is known, name the state of its assignment."""
    if assignment is None:
        return _("not available")
    if assignment.kept_training:
        return _("still training")
    if assignment.late:
        return _("too late")
    return client_reason_text(assignment.why, brief=True) or labels.ASSIGNMENT[assignment.state][0].lower()


def _round_cell(n: int, assignment: AssignmentView | None) -> svg.Cell:
    if assignment is None:
        return svg.Cell(tone="todo", title=_("Round {n}: not asked", n=n))
    if assignment.state == "counted":
        return svg.Cell(tone="ok", title=_("Round {n}: in version {n}", n=n))
    if assignment.kept_training:
        return svg.Cell(tone="now", title=_("Round {n}: still training", n=n))
    if assignment.late:
        return svg.Cell(tone="now", title=_("Round {n}: too late", n=n))
    return svg.Cell(tone="bad", title=_("Round {n}: missing", n=n))
