"""Participation of each client in a run: a strip of the rounds, how often it contributed, and why it was missing."""

from __future__ import annotations

from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.views import AssignmentView, RunDetail

from .. import svg
from ..text import labels
from ..text.language import _, many
from ..text.refusals import in_words
from ..text.refusals import names as list_names

ROUNDS = 60  # maximum length of the strip, the newest rounds
ROWS = 30


@dataclass(frozen=True, kw_only=True, slots=True)
class Person:
    """A client. counted, asked: numbers of rounds; missed: why it was last missing, empty if it never was."""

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
class People:
    rows: list[Person]
    more: int
    first: int
    last: int
    absences: str = ""  # a sentence about the clients that missed rounds


def people(detail: RunDetail) -> People:
    """The clients of a run's finished training rounds; if there are many, those that were missing most often."""
    rounds = [r for r in detail.rounds if r.kind == "train" and r.state == "committed"][-ROUNDS:]
    parts = [{a.client: a for a in r.assignments} for r in rounds]
    names = sorted({name for part in parts for name in part})
    everyone = _asks_everyone(detail)
    rows = [_person(name, [(r.n, p.get(name)) for r, p in zip(rounds, parts, strict=True)], everyone) for name in names]
    if len(rows) > ROWS:
        rows.sort(key=lambda p: (p.counted - p.asked, p.client))
    first, last = (rounds[0].n, rounds[-1].n) if rounds else (0, 0)
    absent = [f"{p.client} ({_('{n} of {of}', n=p.counted, of=p.asked)})" for p in rows if everyone and p.missed]
    text = _("Not in all of rounds {first} to {last}: {clients}", first=first, last=last, clients=list_names(absent))
    return People(
        rows=rows[:ROWS], more=max(0, len(rows) - ROWS), first=first, last=last, absences=text if absent else ""
    )


def left_out(detail: RunDetail) -> dict[int, set[str]]:
    """By round, the clients of other rounds that it lacks. Empty if rounds draw a cohort, and so all are samples."""
    rounds = [r for r in detail.rounds if r.state == "committed" and _asks_everyone(detail)]
    everyone = {a.client for r in rounds for a in r.assignments}
    return {r.n: everyone - {a.client for a in r.assignments if a.state == "counted"} for r in rounds}


def _asks_everyone(detail: RunDetail) -> bool:
    return not detail.run.recipe.cohort.size and not detail.run.simulation


def _person(name: str, parts: list[tuple[int, AssignmentView | None]], everyone: bool) -> Person:
    """everyone: rounds ask all available clients, so after its first round, it has missed those that did not."""
    first = next(n for n, a in parts if a is not None)
    asked = [(n, a) for n, a in parts if a is not None or (everyone and n > first)]
    missed = [(n, a) for n, a in asked if a is None or a.state != "counted"]
    counted = len(asked) - len(missed)
    cells = [_cell(n, a) for n, a in parts]
    last = ""
    if missed:
        n, a = missed[-1]
        why = _("not available")
        if a is not None:
            why = _("too late") if a.late else in_words(a.why, brief=True) or labels.ASSIGNMENT[a.state][0].lower()
        last = _("round {n}: {why}", n=n, why=why)
    label = _(
        "{client} is in {n} of {versions}",
        client=name,
        n=counted,
        versions=many(len(asked), "version"),
    )
    return Person(client=name, strip=svg.strip(cells, label=label), counted=counted, asked=len(asked), missed=last)


def _cell(n: int, a: AssignmentView | None) -> svg.Cell:
    if a is None:
        return svg.Cell(tone="todo", title=_("Round {n}: not asked", n=n))
    if a.state == "counted":
        return svg.Cell(tone="ok", title=_("Round {n}: in version {n}", n=n))
    if a.late:
        return svg.Cell(tone="now", title=_("Round {n}: too late", n=n))
    return svg.Cell(tone="bad", title=_("Round {n}: missing", n=n))
