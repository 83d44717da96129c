"""Requests of runs in plain words, for the site's page, `murmur client status` and messages to its data steward."""

import statistics
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from murmur.protocol.arguments import Value
from murmur.protocol.evaluation.question import evaluation_question
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.recipes.pace import MAX_PASSES
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.site_code import short_hash
from murmur.protocol.studies import question_in_words
from murmur.protocol.views.run_request import RunRequest
from murmur.web.text import labels
from murmur.web.text.language import _, many

from ..settings import Settings
from .partners import Partners
from .record import Record, RecordedAssignment

FOLDER = "requests"  # a file for each run, as the coordinator first described it, and one for each sent notification


def stored_request(directory: Path, run: str) -> RunRequest | None:
    """Return what the coordinator has said about a run, or None if it has not been asked yet."""
    with suppress(OSError, ValueError):
        return RunRequest.model_validate_json((directory / FOLDER / f"{run}.json").read_bytes())


def request_in_words(assignment: Assignment, settings: Settings, record: Record) -> list[tuple[str, str]]:
    """Describe what a run asks of this site, as pairs of translated labels and answers.

    Who asks and why is only the coordinator's statement, as stored in the client's folder. What is computed and
    what leaves the site follow from the assignment, which the agent enforces. `record` has the earlier runs from which
    the duration is estimated.
    """
    request = stored_request(settings.directory, assignment.run) or RunRequest()
    unknown = _("not stated")
    purpose = request.description or unknown
    if request.tags:
        purpose += f" ({', '.join(request.tags)})"

    rows = [
        (_("Who asks"), request.requested_by or unknown),
        (_("Why"), purpose),
        (_("What"), describe_work(assignment)),
        *([(_("Code"), short_hash(assignment.task_sha256))] if assignment.task in settings.open_tasks else ()),
        *([(_("Arguments"), describe_arguments(assignment.args))] if assignment.args else ()),
        *_describe_trainings(assignment, settings.name),
        (_("With"), _describe_sites(assignment, request) or unknown),
        *(_describe_keys(request, settings) if assignment.secure else ()),
        (_("How long"), _describe_duration(assignment, request.rounds or assignment.rounds, record) or unknown),
        (_("What leaves this site"), _describe_disclosure(assignment, settings)),
    ]
    if assignment.secure and assignment.run_kind is RunKind.TRAINING:
        rows.append((_("If this site drops out"), _describe_dropout(assignment, request)))
    if assignment.method.repeats_data:
        cost = _(
            "In each epoch, this site repeats its data up to {n} times, and computes about as much as training on "
            "the data of all sites.",
            n=MAX_PASSES,
        )
        if assignment.method.sends_controls and assignment.kind is Kind.CREATE:  # the optimizer is not known yet
            cost += " " + _("Unless the script trains only with SGD, the site sends twice the model's values.")
        elif assignment.method.sends_controls:
            cost += " " + _("It sends twice the model's values.")
        if assignment.kind is Kind.TRAIN and assignment.rounds:
            models = assignment.rounds * (4 if assignment.method.sends_controls else 3)  # two of each come down
            traffic = labels.size(models * assignment.model_bytes)
            cost += " " + _("In all rounds, it uploads and downloads about {size}.", size=traffic)
        rows.append((_("What it costs"), cost))
    return [(label, _printable(text)) for label, text in rows]


def describe_arguments(args: Mapping[str, Value]) -> str:
    return ", ".join(f"{name} = {value}" for name, value in args.items())


def _describe_trainings(assignment: Assignment, site: str) -> Iterator[tuple[str, str]]:
    """Yield a row for each model of an evaluation, with the code and the arguments that measure it."""
    question = evaluation_question(assignment.custom)
    for training in filter(None, question.trainings if question else ()):
        code = training.offer or (training.code.at(site) if training.code else "")
        facts = filter(None, (short_hash(code), describe_arguments(training.args)))
        if text := ", ".join(facts):
            yield _("Code of {version}", version=_printable(f"{training.run}@{training.version}")), text


def describe_work(assignment: Assignment) -> str:
    """Say what a run computes at this site. This follows from the assignment, not from the coordinator's words."""
    task = assignment.task
    if evaluation := evaluation_question(assignment.custom):
        return _("Measure {model} on the test data of this site's task {task}", model=evaluation.name, task=task)
    if assignment.run_kind is RunKind.SCANS:
        return _("Quartiles of the spacing, size and intensity of the scans of the task {task}", task=task)
    if assignment.run_kind is RunKind.SHARED:
        return _("Shared values of the task {task}, such as a scaler or a vocabulary", task=task)
    return question_in_words(assignment.custom, _) or _("Train a model with this site's task {task}", task=task)


def _describe_sites(assignment: Assignment, request: RunRequest) -> str:
    """List the sites that the coordinator has named, or else the cohort of a masked round."""
    names = request.sites
    if not names and assignment.secure:
        names = assignment.secure.cohort
    text = ", ".join(names)

    unnamed = request.site_count - len(request.sites)
    if unnamed > 0:
        text += " " + _("and {n} more", n=unnamed)
    return text


def _describe_keys(request: RunRequest, settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield a row with the key of each partner, and one with the code for all of them."""
    partners = Partners.of(settings, request.public_keys(settings.name))
    for partner in partners.sites:
        mark = f" ({partner.mark})" if partner.mark else ""
        yield _("Key of {name}", name=partner.name), partner.fingerprint + mark
    if partners.sites and len(partners.sites) == request.site_count:
        yield _("Code of these keys"), _("{code}. It must be the same at each of these sites.", code=partners.code)


def _describe_dropout(assignment: Assignment, request: RunRequest) -> str:
    if assignment.waits:
        return _("The run waits for it.")
    if assignment.secure and 0 < request.site_count < assignment.secure.min_clients:
        return _("The run waits for it, unless further sites join.")
    return _(
        "The run continues. The rounds before and after then give an estimate of this site's update. To prevent "
        "that, turn on require_waiting in the policy."
    )


def _describe_duration(assignment: Assignment, rounds: int, record: Record) -> str:
    """State the number of rounds, with an estimate of their time if possible. `rounds` is 0 if it is unknown."""
    if not rounds:
        return _("About as long as the script would take on all sites' data.") if assignment.preparation else ""
    if assignment.run_kind.rules.rounds_are_limit:  # an estimate from the limit would be many times too long
        return _("Until the question is answered. The limit is {rounds}.", rounds=many(rounds, "round"))

    rounds_text = _("Up to {rounds}", rounds=many(rounds, "round"))
    round_s = _typical_round_s(assignment, record)
    if round_s is None:
        return _("{rounds}. This site has no earlier run to estimate the time from.", rounds=rounds_text)
    span = labels.span(rounds * round_s)
    return _("{rounds}: about {span}, judging by earlier rounds", rounds=rounds_text, span=span)


def _typical_round_s(assignment: Assignment, record: Record) -> float | None:
    """Return the median time of a delivered training in the newest run with this task and algorithm, if any."""
    for run in record.runs():
        earlier = run.last.about
        if earlier.task != assignment.task or _algorithm_name(earlier) != _algorithm_name(assignment):
            continue
        durations_s = [
            _duration_s(entry)
            for entry in record.assignments(earlier.run)
            if entry.state == "delivered" and entry.about.kind == "train"
        ]
        if durations_s:
            return max(1.0, statistics.median(durations_s))
    return None


def _algorithm_name(assignment: Assignment) -> str:
    return assignment.custom.name if assignment.custom else assignment.method.name


def _duration_s(entry: RecordedAssignment) -> float:
    ended_at = datetime.fromisoformat(entry.ended_at or entry.at)
    return (ended_at - datetime.fromisoformat(entry.at)).total_seconds()


def _describe_disclosure(assignment: Assignment, settings: Settings) -> str:
    """Say what this site sends in a run, whether the coordinator can read it, and whether noise protects it."""
    evaluation = evaluation_question(assignment.custom)
    own_metrics = _describe_own_metrics(settings)
    if evaluation and not evaluation.sites:  # no site's test data is pooled, so there are no sums
        return own_metrics

    if assignment.run_kind is RunKind.ANALYSIS:
        content = _("Counts and sums over the rows of this site's table, but no rows.")
    elif evaluation:
        content = _("Counts and sums of the model's predictions, but no examples.")
    elif assignment.run_kind is RunKind.SHARED:
        content = _("Counts and sums of columns, and the categories and words that are frequent at this site.")
    elif assignment.custom:
        content = _("The results of the algorithm {name} (see Details), but no examples.", name=assignment.custom.name)
    elif assignment.method.sends_controls:
        content = _("Changes to the model, its mean gradient and sums of its metrics, but no examples.")
    else:
        content = _("Changes to the model and sums of its metrics, but no examples.")

    if terms := assignment.secure:
        masking = _("They are masked: the coordinator sees only the total of {n} or more sites.", n=terms.min_clients)
    else:
        masking = _("They are not masked: the coordinator can read them.")

    sentences = [content, masking]
    if evaluation:
        sentences.append(own_metrics)
    if assignment.dp.mode == "local":
        sentences.append(_("This site adds noise while it trains."))
    has_model = assignment.preparation is not None and assignment.preparation.has_model
    if assignment.preparation and not has_model and assignment.dp.mode == "off":
        sentences.append(
            _(
                "If the code shares a scaler, classes or words, this site first sends in the same way: counts and sums "
                "of columns, and the categories and words that are frequent here."
            )
        )
    if assignment.kind is Kind.CREATE and not has_model and settings.policy.create_models:
        sentences.append(_("It may also send the untrained first model, unmasked."))
    return " ".join(sentences)


def _describe_own_metrics(settings: Settings) -> str:
    if settings.share_results == "ask":
        return _("This site's main metrics will be shown under its name only if you release the model on this page.")
    if settings.share_results:
        return _("This site's main metrics, such as its accuracy and AUC, will be shown under its name.")
    return _("This site's own metrics will not be shown.")


def _printable(text: str) -> str:
    """Replace line breaks and control characters, so that a text can't pose as another answer in a mail or terminal."""
    return "".join(character if character.isprintable() else " " for character in text)
