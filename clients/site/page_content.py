"""Content of the site's own page, from the client's folder."""

import math
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from murmur.protocol.errors import MurmurError, NotApproved, NotAuthenticated, NotFound, OperatorError
from murmur.protocol.evaluation.question import evaluation_question
from murmur.protocol.flower_messages import FlowerMessages
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.open_metrics import PLACES, with_names
from murmur.protocol.reasons import from_json
from murmur.protocol.task_references import names_script
from murmur.protocol.tensors import read_layout
from murmur.protocol.views.run_request import RunRequest
from murmur.web.text import labels
from murmur.web.text.language import TranslatedLabels, _, many
from murmur.web.text.reasons import translate_reason

from ..agent.agent_state import AgentState
from .message_kinds import COUNTED, KINDS, MASKING, UPDATE
from .outgoing import Counted, SentMessage
from .policy_text import describe_policy
from .privacy_ledger import Charge, spent
from .record import Consent, RunSummary
from .row_warnings import row_warnings
from .run_requests import describe_arguments, describe_work, request_in_words, stored_request
from .stop_switch import SiteStop
from .terms import terms_of

STATES = TranslatedLabels(
    {
        "waiting": ("Waiting for your approval", "warn"),
        "working": ("In progress", "live"),
        "delivered": ("Delivered", "ok"),
        "late": ("Ended without this site", "mute"),
        "refused": ("Refused", "warn"),
        "failed": ("Failed", "bad"),
    }
)
CONSENTS = TranslatedLabels(
    {"waiting": ("Waiting", "warn"), "approved": ("Approved", "ok"), "denied": ("Denied", "bad")}
)
# The labels of a message's readable content other than metrics, listed for the translation catalogue.
SAID = ("request", "name", "version", "weight", "tasks", "gpus")
ROWS = 100  # messages per page


@dataclass(frozen=True, kw_only=True, slots=True)
class Budget:
    """The privacy budget of a data set.

    Attributes:
        dataset: The data set's name.
        spent: Its epsilon so far: infinite without noise, and None while it is computed.
        budget: The policy's limit on epsilon; None if there is none.
        trainings: The number of trainings that were charged to it.
    """

    dataset: str
    spent: float | None
    budget: float | None
    trainings: int

    @property
    def left(self) -> float | None:
        """The remaining epsilon; None without a limit, or while it is computed."""
        if self.budget is None or self.spent is None:
            return None
        return max(0.0, self.budget - self.spent)


@dataclass(frozen=True, kw_only=True, slots=True)
class Traffic:
    """The bytes that a site has sent: in updates, for secure aggregation, and in all other messages."""

    updates: int
    masking: int
    other: int

    @property
    def total(self) -> int:
        return self.updates + self.masking + self.other


@dataclass(frozen=True, kw_only=True, slots=True)
class Board:
    """The first page's content at one point in time.

    Attributes:
        trouble: The label and the explanation of a problem with the connection to the coordinator.
        waiting: The requests that wait for a decision, each with its run's newest assignment.
        consents: The newest request for approval of each run.
        messages: The number of messages that have a row in the record.
        traffic: The bytes of all messages, including those that are only counted.
        bytes_by_run: The bytes that were sent for each run.
        titles: By run, what it computes.
        requests: By run, who asks and why, if the coordinator has said so.
        updates: The number of updates sent, of which `masked` were masked.
        first_models: The number of untrained models sent, which are never masked.
        row_warnings: Problems with the rows of the last training, each with its remedy.
    """

    now: datetime
    stopped: SiteStop | None
    trouble: tuple[str, str] | None
    runs: list[RunSummary]
    waiting: list[tuple[Consent, Assignment]]
    consents: dict[str, Consent]
    messages: int
    traffic: Traffic
    bytes_by_run: dict[str, int]
    titles: dict[str, str]
    requests: dict[str, RunRequest | None]
    updates: int
    masked: int
    first_models: int
    budgets: list[Budget]
    row_warnings: list[tuple[str, str]]


class Boards:
    """The reader of the pages' content. Pages do not wait for an epsilon, which takes seconds to compute."""

    def __init__(self, site: AgentState) -> None:
        self.site = site
        self._epsilons: dict[tuple[Any, ...], float | None] = {}

    def version(self) -> tuple[object, ...]:
        """Return a value that changes when there is something new to show."""
        stop = self.site.switch.stopped(), self.site.switch.is_stopping()
        notices = self.trouble(), self.site.steward.error
        return self.site.record.file.version(), stop, notices, tuple(self._epsilons.values())

    def trouble(self) -> tuple[str, str] | None:
        """Return a label and an explanation if the agent can't reach the coordinator, or gets no work from it."""
        link = self.site.link
        error = link.trouble if link else None
        if error is None and link and link.is_suspended:
            return _("Suspended"), _("The coordinator keeps this site out of all rounds until an admin reinstates it.")
        if error is None:
            return None
        if isinstance(error, NotApproved):
            return _("Not approved yet"), _("Tell the coordinator's admin the fingerprint of this site's key.")

        explanation = _("The agent keeps trying. Last error: {why}", why=error.detail)
        if isinstance(error, NotAuthenticated):
            return _("Refused by the coordinator"), explanation
        return _("Coordinator not reachable"), explanation

    def request(self, assignment: Assignment) -> list[tuple[str, str]]:
        """Return what a run asks of this site, as pairs of labels and answers."""
        return request_in_words(assignment, self.site.settings, self.site.record)

    def first(self) -> Board:
        """Return the content of the first page: the site's state, its runs, and what it has sent."""
        record = self.site.record
        consents = record.consents()
        runs = record.runs()
        newest_assignments = {run.last.about.run: run.last.about for run in runs}
        waiting = [
            (consent, newest_assignments[consent.run])
            for consent in consents
            if consent.state == "waiting" and consent.run in newest_assignments
        ]

        messages, _bytes = record.outgoing.totals()
        updates, masked = record.outgoing.updates()
        return Board(
            updates=updates,
            masked=masked,
            first_models=record.outgoing.first_models(),
            now=now(),
            stopped=self.site.switch.stopped(),
            trouble=self.trouble(),
            runs=runs,
            waiting=waiting,
            consents={consent.run: consent for consent in consents},
            messages=messages,
            traffic=self.traffic(),
            bytes_by_run=record.outgoing.bytes_by_run(),
            titles=run_titles(runs),
            requests={run: stored_request(self.site.settings.directory, run) for run in newest_assignments},
            budgets=self.budgets(),
            row_warnings=[*row_warnings(self.site.trained_rows, self.site.settings.policy.min_people)],
        )

    def traffic(self) -> Traffic:
        record = self.site.record
        bytes_by_kind = record.outgoing.bytes_by_kind()
        updates = bytes_by_kind.pop(UPDATE, 0)
        masking = sum(bytes_by_kind.pop(kind, 0) for kind in MASKING)
        other = sum(bytes_by_kind.values()) + sum(hourly.bytes for hourly in record.outgoing.counted())
        return Traffic(updates=updates, masking=masking, other=other)

    def budgets(self) -> list[Budget]:
        """Return the budget of each charged data set, and if the policy limits epsilon, also of those not yet used."""
        settings = self.site.settings
        charges = self.site.ledger.charges()
        datasets = {charge.dataset for charge in charges}
        if settings.policy.epsilon:
            datasets |= {entry.dataset for entry in settings.tasks.values()}

        budgets: list[Budget] = []
        for dataset in sorted(datasets):
            # A charge is one training's cost in the ledger. It is void if nothing of that training was sent.
            valid_charges = [charge for charge in charges if charge.dataset == dataset and charge.state != "void"]
            budgets.append(
                Budget(
                    dataset=dataset,
                    spent=self._epsilon_if_ready(valid_charges) if valid_charges else 0.0,
                    budget=settings.policy.epsilon or None,
                    trainings=len(valid_charges),
                )
            )
        return budgets

    def _epsilon_if_ready(self, charges: list[Charge]) -> float | None:
        """Return a data set's epsilon, or None until a background thread has computed it for these charges."""
        key = tuple((charge.dataset, charge.assignment, charge.state, charge.event.count) for charge in charges)

        def compute() -> None:
            self._epsilons[key] = spent(charges, self.site.settings.policy.delta).value

        if key not in self._epsilons:
            self._epsilons[key] = None
            threading.Thread(target=compute, name="epsilon", daemon=True).start()
        return self._epsilons[key]

    def run(self, run: str) -> dict[str, Any]:
        """Return the template's values for a run's page: its settings, its assignments, and the messages sent for it.

        Raises:
            NotFound: The record has no assignment of this run.
        """
        entries = self.site.record.assignments(run)
        if not entries:
            raise NotFound(_("No run {run} has contacted this site.", run=run))

        newest = entries[-1].about
        consent = next((consent for consent in reversed(self.site.record.consents()) if consent.run == run), None)
        has_delivered = any(entry.state == "delivered" for entry in entries)
        return {
            "now": now(),
            "about": newest,  # the newest assignment
            "request": _requested([entry.about for entry in entries], consent),
            "title": describe_work(newest),
            "asked": entries[::-1][:ROWS],  # the assignments with their outcomes, newest first
            "since": entries[0].at,
            "facts": facts(newest, is_script=self._is_script(newest)),
            "has_result": has_delivered and not evaluation_question(newest.custom),
            "is_measured": newest.kind is Kind.EVALUATE and entries[-1].state == "delivered",  # a run's last round
            "model": self._describe_model(newest),
            "sent": self.site.record.outgoing.sent(run, limit=ROWS),
            "totals": self.site.record.outgoing.totals(run),
            "consent": consent,
        }

    def _is_script(self, assignment: Assignment) -> bool:
        entry = self.site.settings.tasks.get(assignment.task)
        return entry is not None and names_script(entry.reference)

    def _describe_model(self, assignment: Assignment) -> str:
        """Describe the size of the run's model. Its tensors are only known while its file is in the cache."""
        size = labels.size(assignment.model_bytes)
        path = self.site.settings.workdir / "models" / f"{assignment.model}.safetensors"
        try:
            layout = read_layout(path)
        except OSError, MurmurError:
            return size

        numbers = many(sum(tensor.numel for tensor in layout.tensors), "number")
        tensors = many(len(layout.tensors), "tensor")
        return _("{size}: {numbers} in {tensors}", size=size, numbers=numbers, tensors=tensors)

    def sent(self, page: int) -> tuple[list[SentMessage], int]:
        """Return one page of the sent messages, counting pages from 1, and the number of all messages."""
        record = self.site.record
        return record.outgoing.sent(limit=ROWS, skip=(page - 1) * ROWS), record.outgoing.totals()[0]

    def counted(self) -> list[Counted]:
        """Return the totals over all hours for each kind of message that is only counted."""
        totals: dict[str, Counted] = {}
        for hourly in self.site.record.outgoing.counted():
            so_far = totals.get(hourly.kind, Counted(hour="", kind=hourly.kind, messages=0, bytes=0))
            totals[hourly.kind] = Counted(
                hour=hourly.hour,
                kind=hourly.kind,
                messages=so_far.messages + hourly.messages,
                bytes=so_far.bytes + hourly.bytes,
            )
        return [totals[kind] for kind in KINDS if kind in totals]

    def policy(self) -> list[str]:
        """Return the site's policy as sentences."""
        return describe_policy(self.site.settings.policy, self.site.settings.share_totals)

    def months(self) -> list[str]:
        """Return the months from the record's first message until now, as in "2026-11", newest first."""
        record = self.site.record
        earliest_times = [hourly.hour for hourly in record.outgoing.counted()[:1]]
        earliest_times += [message.at for message in record.outgoing.sent()[-1:]]
        if not earliest_times:
            return []

        # Months are numbered from January of the year 0.
        today = now()
        year, month = map(int, min(earliest_times)[:7].split("-"))
        first_month = year * 12 + month - 1
        this_month = today.year * 12 + today.month - 1
        return [f"{number // 12}-{number % 12 + 1:02}" for number in range(this_month, first_month - 1, -1)]


def _requested(assignments: Sequence[Assignment], consent: Consent | None) -> Assignment:
    """Return the assignment that shows what a run asks for: the newest one with the terms of the site's decision.

    It prefers a training to the final evaluation, which would leave out what the training sends and costs.
    """
    decided = [assignment for assignment in assignments if consent and terms_of(assignment) == consent.terms]
    candidates = decided or assignments
    return next((request for request in reversed(candidates) if request.kind is not Kind.EVALUATE), candidates[-1])


def run_titles(runs: list[RunSummary]) -> dict[str, str]:
    """Return what each run computes, in words, by its id."""
    return {run.last.about.run: describe_work(run.last.about) for run in runs}


def kind(name: str) -> tuple[str, str]:
    """Return the translated name and description of a message kind. Unknown ones of newer agents keep their name."""
    if name not in KINDS:
        return name, ""
    title, description = KINDS[name]
    return _(title), _(description)


def kinds_with_rows() -> list[tuple[str, str]]:
    """Return the name and description of each kind of message that the record lists individually."""
    return [kind(name) for name in KINDS if name not in COUNTED]


def budget_left(budget: Budget) -> str:
    """Describe the remaining epsilon of a data set, or the spent one if there is no limit."""
    if budget.spent is None:
        return _("being computed")
    if budget.budget is None:
        if math.isinf(budget.spent):
            return _("unlimited, no budget")
        return _("{spent} spent, no budget", spent=f"{budget.spent:.3g}")

    limit = f"{budget.budget:g}"
    if not budget.left:
        return _("none of {budget} left", budget=limit)
    return _("{left} of {budget} left", left=f"{budget.left:.3g}", budget=limit)


def facts(assignment: Assignment, *, is_script: bool = False) -> list[tuple[str, str]]:
    """Return a run's settings for its page, as pairs of translated labels and values."""
    task_options = [f"{name} = {value}" for name, value in assignment.task_options.items()]
    rows = [(_("Task"), ", ".join([assignment.task, *task_options]))]
    if assignment.args:
        rows.append((_("Arguments"), describe_arguments(assignment.args)))
    if app_settings := FlowerMessages.model_validate(assignment.train.flower).describe():
        rows.append((_("Settings of Flower apps"), app_settings))
    # A statistic sends nothing of a model, so the training settings are left out.
    is_statistic = assignment.custom and assignment.custom.is_statistic
    if not is_statistic:
        rows += _training_facts(assignment, is_script=is_script)
    rows += _algorithm_facts(assignment)

    if terms := assignment.secure:
        updates = _(
            "masked; {threshold} of {cohort} sites can unmask a sum of {min_clients} or more",
            threshold=terms.threshold,
            cohort=len(terms.cohort),
            min_clients=terms.min_clients,
        )
    else:
        updates = _("readable: the coordinator sees this site's update")
    privacy = _("none") if assignment.dp.mode == "off" else labels.privacy_mode(assignment.dp)
    return [*rows, (_("Updates"), updates), (_("Differential privacy"), privacy)]


def _training_facts(assignment: Assignment, *, is_script: bool) -> list[tuple[str, str]]:
    """Return labels and values for how the site trains in a round, what its update weighs, and its metrics."""
    train = assignment.train
    training = _(
        "{length} in batches of {n:,}, {optimizer} at rate {lr:g}, which may change between rounds",
        length=many(train.steps, "step") if train.steps else many(train.epochs, "epoch"),
        n=train.batch_size,
        optimizer=train.optimizer,
        lr=train.lr,
    )
    if is_script:
        training = _("The script's own loop, optimizer and batches")
    elif not train.sets("optimizer"):
        training = _("As the code says. Without its own optimizer and batches: {training}", training=training)
    if assignment.weighting == "uniform":
        weight = _("the same as every other site")
    else:
        weight = _("by its number of examples, at most {n:,}", n=assignment.max_weight)
    return [
        (_("Training in a round"), training),
        (_("Weight of its update"), weight),
        (_("Metrics it reports"), ", ".join(name for name in assignment.reported_metrics if name not in PLACES)),
    ]


def _algorithm_facts(assignment: Assignment) -> list[tuple[str, str]]:
    """Return labels and values for the site's algorithm. For one that runs from a file, they say what it sends."""
    custom = assignment.custom
    if custom is None:
        description = _("plain training") if assignment.method.is_plain else assignment.method.name
        if assignment.mu:
            description += _(", proximal term {mu:g}", mu=assignment.mu)
        return [(_("Algorithm"), description)]

    # A study's dictionary is left out, because the site has already accepted it.
    options = [f"{name} = {value}" for name, value in custom.options.items() if name != "dictionary"]
    sent_model_tensors = custom.model
    tensors = [_("the change of the model")] if sent_model_tensors is None else [*sent_model_tensors]
    for tensor in custom.sends:
        shape = " × ".join(map(str, tensor.shape)) or "1"
        tensors.append(f"{tensor.name} ({shape})")
    return [
        (_("Algorithm"), ", ".join([custom.name, *options])),
        (_("SHA-256 of the algorithm's file"), custom.sha256),
        (_("Tensors it sends"), ", ".join(tensors)),
    ]


def said_of(message: SentMessage) -> str:
    """Summarize what the coordinator could read in a message, in one translated line.

    It is empty if the recorded content (`said`) has none of the fields below, as for keys, shares and uploads.
    """
    content = message.said or {}
    parts = list[str]()
    if message.kind == "failure":
        parts.append(translate_reason(from_json(content["detail"])) or content["code"])

    if message.kind in ("error", "output"):
        parts.append(content["text"])

    labelled = {key: content[key] for key in ("request", "name", "version") if key in content}
    if content.get("weight") is not None:
        labelled["weight"] = f"{content['weight']:g}"
    parts += [f"{_(key)} {value}" for key, value in labelled.items()]

    metrics = content.get("metrics") or {}
    if isinstance(metrics, list):  # the site that creates a first model only names them
        parts.append(", ".join(metrics))
        metrics = {}
    totals = with_names({name: (total["sum"], total["count"]) for name, total in metrics.items()})
    for name, (total, count) in sorted(totals.items()):
        parts.append(f"{name} {total:.4g} / {count:g}")
    for key in ("tasks", "gpus"):
        if content.get(key):
            parts.append(f"{_(key)} {', '.join(map(str, content[key]))}")
    return "; ".join(parts)


def now() -> datetime:
    return datetime.now(UTC)


def at(text: str) -> datetime:
    """Parse a time of the record."""
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        raise OperatorError(f"{text!r} in the record is not a time") from None
