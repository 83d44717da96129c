"""Requests of runs in plain words, for the site's page, `murmur client status` and messages to its data steward."""

from __future__ import annotations

import statistics
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from murmur.protocol.evaluation.question import question_of
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.studies import question_in_words
from murmur.protocol.views.run_request import RunRequest
from murmur.web.text import labels
from murmur.web.text.language import _, many

from .record import Record

FOLDER = "requests"  # a file for each run, as the coordinator first described it, and one for each sent notification


def stored_request(directory: Path, run: str) -> RunRequest | None:
    """What the coordinator has said about a run; None if it has not been asked yet."""
    with suppress(OSError, ValueError):
        return RunRequest.model_validate_json((directory / FOLDER / f"{run}.json").read_bytes())


def request_in_words(a: Assignment, directory: Path, record: Record) -> list[tuple[str, str]]:
    """Labels and answers. What is computed and what leaves follow from the assignment, which the agent enforces."""
    request = stored_request(directory, a.run) or RunRequest()
    unknown = _("not stated")
    cohort = [] if request.sites or not a.secure else list(a.secure.cohort)
    more = request.site_count - len(request.sites)
    sites = ", ".join(request.sites or cohort) + (" " + _("and {n} more", n=more) if more > 0 else "")
    question = question_in_words(a.custom, _)
    what = question or _("Train a model with this site's task {task}", task=a.task)
    if evaluation := question_of(a.custom):
        what = _("Measure {model} on the test data of this site's task {task}", model=evaluation.name, task=a.task)
    elif a.run_kind is RunKind.SCANS:
        what = _("Quartiles of the spacing, size and intensity of the scans of the task {task}", task=a.task)
    rows = [
        (_("Who asks"), request.requested_by or unknown),
        (_("Why"), (request.description or unknown) + (f" ({', '.join(request.tags)})" if request.tags else "")),
        (_("What"), what),
        (_("With"), sites or unknown),
        (_("How long"), _duration(a, request.rounds or a.rounds, record) or unknown),
        (_("What leaves this site"), _leaves(a, study=bool(question))),
    ]
    # Without line breaks and control characters, a description can't pose as another answer in a mail or a terminal.
    return [(label, "".join(c if c.isprintable() else " " for c in text)) for label, text in rows]


def _duration(a: Assignment, rounds: int, record: Record) -> str:
    """The number of rounds, and an estimate from the newest run with the same task and algorithm."""
    if not rounds:
        return ""
    most = _("Up to {rounds}", rounds=many(rounds, "round"))
    for earlier in (requests.last.about for requests in record.runs()):
        if (earlier.task, earlier.custom and earlier.custom.name) == (a.task, a.custom and a.custom.name):
            done = [
                one for one in record.assignments(earlier.run) if one.state == "delivered" and one.about.kind == "train"
            ]
            if spans := [
                datetime.fromisoformat(one.ended_at or one.at) - datetime.fromisoformat(one.at) for one in done
            ]:
                round_s = max(1.0, statistics.median(span.total_seconds() for span in spans))
                return _(
                    "{rounds}: about {span}, judging by an earlier run", rounds=most, span=labels.span(rounds * round_s)
                )
    return _("{rounds}. This site has no earlier run to estimate the time from.", rounds=most)


def _leaves(a: Assignment, *, study: bool) -> str:
    evaluation = question_of(a.custom)
    named = _("The coordinator reads this site's main metrics only if share_results in its policy allows it.")
    if evaluation and not evaluation.sites:
        return named
    sentences = [
        _("Counts and sums over the rows of this site's table, but no rows.")
        if study
        else _("Counts and sums of the model's predictions, but no examples.")
        if evaluation
        else _("The results of the algorithm {name} (see Details), but no examples.", name=a.custom.name)
        if a.custom
        else _("Changes to the model and sums of its metrics, but no examples."),
        _("They are masked: the coordinator sees only the total of {n} or more sites.", n=a.secure.min_clients)
        if a.secure
        else _("They are not masked: the coordinator can read them."),
        *([named] if evaluation else []),
    ]
    if a.dp.mode == "local":
        sentences.append(_("This site adds noise while it trains."))
    if a.kind is Kind.CREATE:
        sentences.append(_("It may also send the untrained first model, unmasked."))
    return " ".join(sentences)
