"""Content of the site's own page, from the client's folder."""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from murmur.protocol.errors import MurmurError, NotApproved, NotAuthenticated, NotFound, OperatorError
from murmur.protocol.messages import Assignment
from murmur.protocol.tensors import read_layout
from murmur.web.text import labels
from murmur.web.text.language import Spoken, _, many
from murmur.web.text.reasons import told

from ..agent.agent_state import AgentState
from .message_kinds import COUNTED, KINDS
from .policy_text import in_words
from .privacy_ledger import Charge, spent
from .record import Consent, Counted, Requests, SentMessage
from .run_requests import request_in_words
from .stop_switch import SiteStop

STATES = Spoken(
    {
        "waiting": ("Waiting for your approval", "warn"),
        "working": ("In progress", "live"),
        "delivered": ("Delivered", "ok"),
        "late": ("The round went on", "mute"),
        "refused": ("Refused", "warn"),
        "failed": ("Failed", "bad"),
    }
)
CONSENTS = Spoken({"waiting": ("Waiting", "warn"), "approved": ("Approved", "ok"), "denied": ("Denied", "bad")})
# readable content of messages in addition to their metrics
SAID = ("request", "name", "version", "weight", "tasks", "gpus")
NEWEST = 12  # messages on the first page
ROWS = 100  # messages per page


@dataclass(frozen=True, kw_only=True, slots=True)
class Budget:
    """The spent epsilon of a data set: infinite without noise, None while it is computed."""

    dataset: str
    spent: float | None
    budget: float | None
    trainings: int

    @property
    def left(self) -> float | None:
        return None if self.budget is None or self.spent is None else max(0.0, self.budget - self.spent)


@dataclass(frozen=True, kw_only=True, slots=True)
class Board:
    """The first page's content at one point in time."""

    now: datetime
    stopped: SiteStop | None
    trouble: tuple[str, str] | None
    runs: list[Requests]
    waiting: list[tuple[Consent, Assignment]]
    consents: dict[str, Consent]
    messages: int
    bytes: int
    updates: int
    masked: int
    sent: list[SentMessage]
    budgets: list[Budget]


class Boards:
    """Reads the content. Pages do not wait for an epsilon, which takes seconds: see `_spent`."""

    def __init__(self, site: AgentState) -> None:
        self.site = site
        self._epsilons: dict[tuple[Any, ...], float | None] = {}

    def version(self) -> tuple[object, ...]:
        """Changes when there is something new to show."""
        stop = self.site.switch.stopped()
        notices = self.trouble(), self.site.steward.error
        return self.site.record.version(), stop, notices, tuple(self._epsilons.values())

    def trouble(self) -> tuple[str, str] | None:
        """A label and an explanation if the agent has no working connection to the coordinator."""
        if (error := self.site.link and self.site.link.trouble) is None:
            return None
        if isinstance(error, NotApproved):
            return _("Not approved yet"), _("Tell the coordinator's admin the fingerprint of this site's key.")
        label = (
            _("Refused by the coordinator") if isinstance(error, NotAuthenticated) else _("Coordinator not reachable")
        )
        return label, _("The agent keeps trying. Last error: {why}", why=error.detail)

    def request(self, a: Assignment) -> list[tuple[str, str]]:
        return request_in_words(a, self.site.settings.directory, self.site.record)

    def first(self) -> Board:
        record = self.site.record
        consents = record.consents()
        runs = record.runs()
        about = {r.last.about.run: r.last.about for r in runs}
        messages, count = record.totals()
        updates, masked = record.updates()
        return Board(
            updates=updates,
            masked=masked,
            now=now(),
            stopped=self.site.switch.stopped(),
            trouble=self.trouble(),
            runs=runs,
            waiting=[(c, about[c.run]) for c in consents if c.state == "waiting" and c.run in about],
            consents={c.run: c for c in consents},
            messages=messages,
            bytes=count + sum(c.bytes for c in record.counted()),
            sent=record.sent(limit=NEWEST),
            budgets=self.budgets(),
        )

    def budgets(self) -> list[Budget]:
        """The spent epsilon of each data set, including installed tasks without a charge."""
        settings = self.site.settings
        charges = self.site.ledger.charges()
        policy = settings.policy
        names = {entry.dataset for entry in settings.tasks.values()} if policy.epsilon else set[str]()
        found: list[Budget] = []
        for name in sorted(names | {c.dataset for c in charges}):
            mine = [c for c in charges if c.dataset == name and c.state != "void"]
            found.append(
                Budget(
                    dataset=name,
                    spent=self._spent(mine) if mine else 0.0,
                    budget=policy.epsilon or None,
                    trainings=len(mine),
                )
            )
        return found

    def _spent(self, charges: list[Charge]) -> float | None:
        """A data set's epsilon, computed in the background once per state of its ledger; None until then."""
        key = tuple((c.dataset, c.assignment, c.state, c.event.count) for c in charges)

        def compute() -> None:
            self._epsilons[key] = spent(charges, self.site.settings.policy.delta).value

        if key not in self._epsilons:
            self._epsilons[key] = None
            threading.Thread(target=compute, name="epsilon", daemon=True).start()
        return self._epsilons[key]

    def run(self, run: str) -> dict[str, Any]:
        """One run: its settings, its requests, and the messages sent for it; raises NotFound."""
        asked = self.site.record.assignments(run)
        if not asked:
            raise NotFound(_("No run {run} has contacted this site.", run=run))
        about = asked[-1].about
        return {
            "now": now(),
            "about": about,
            "asked": asked[::-1][:ROWS],
            "since": asked[0].at,
            "facts": facts(about),
            "delivered": any(one.state == "delivered" for one in asked),
            "model": self._model(about),
            "sent": self.site.record.sent(run, limit=ROWS),
            "totals": self.site.record.totals(run),
            "consent": next((c for c in reversed(self.site.record.consents()) if c.run == run), None),
        }

    def _model(self, about: Assignment) -> str:
        """Size of the run's model; its content is only known while the file exists."""
        said = labels.size(about.model_bytes)
        path = self.site.settings.workdir / "models" / f"{about.model}.safetensors"
        try:
            layout = read_layout(path)
        except (OSError, MurmurError):
            return said
        tensors = layout.tensors
        numbers = sum(t.numel for t in tensors)
        count = len(tensors)
        return _(
            "{size}: {numbers} in {tensors}", size=said, numbers=many(numbers, "number"), tensors=many(count, "tensor")
        )

    def sent(self, page: int) -> tuple[list[SentMessage], int]:
        """One page of all messages, and how many there are."""
        record = self.site.record
        return record.sent(limit=ROWS, skip=(page - 1) * ROWS), record.totals()[0]

    def counted(self) -> list[Counted]:
        """Totals of messages that are only counted."""
        total: dict[str, Counted] = {}
        for c in self.site.record.counted():
            before = total.get(c.kind, Counted(hour="", kind=c.kind, messages=0, bytes=0))
            total[c.kind] = Counted(
                hour=c.hour, kind=c.kind, messages=before.messages + c.messages, bytes=before.bytes + c.bytes
            )
        return [total[kind] for kind in KINDS if kind in total]

    def policy(self) -> list[str]:
        return in_words(self.site.settings.policy)

    def months(self) -> list[str]:
        """Months with entries for a receipt, newest first."""
        record = self.site.record
        first = [c.hour for c in record.counted()[:1]] + [m.at for m in record.sent()[-1:]]
        if not first:
            return []
        until = now()
        (year, month) = map(int, min(first)[:7].split("-"))
        count = (until.year - year) * 12 + until.month - month + 1
        return [f"{year + (month - 1 + i) // 12}-{(month - 1 + i) % 12 + 1:02}" for i in range(count)][::-1]


def kind(name: str) -> tuple[str, str]:
    """Name and description of a message kind; unknown ones of newer agents keep their name."""
    found = KINDS.get(name)
    return (_(found[0]), _(found[1])) if found else (name, "")


def kinds_with_rows() -> list[tuple[str, str]]:
    return [kind(name) for name in KINDS if name not in COUNTED]


def budget_left(b: Budget) -> str:
    """The remaining epsilon of a data set, or the spent one if there is no limit."""
    if b.spent is None:
        return _("being computed")
    if b.budget is None:
        unbounded = math.isinf(b.spent)
        return _("unlimited, no budget") if unbounded else _("{spent} spent, no budget", spent=f"{b.spent:.3g}")
    budget = f"{b.budget:g}"
    if not b.left:
        return _("none of {budget} left", budget=budget)
    return _("{left} of {budget} left", left=f"{b.left:.3g}", budget=budget)


def facts(a: Assignment) -> list[tuple[str, str]]:
    """A run's settings as pairs of labels and values."""
    t = a.train
    training = _(
        "{length} in batches of {n:,}, {optimizer} at rate {lr:g}",
        length=many(t.steps, "step") if t.steps else many(t.epochs, "epoch"),
        n=t.batch_size,
        optimizer=t.optimizer,
        lr=t.lr,
    )
    weight = (
        _("the same as every other site")
        if a.weighting == "uniform"
        else _("by its number of examples, at most {n:,}", n=a.max_weight)
    )
    if s := a.secure:
        updates = _(
            "masked; {threshold} of {cohort} clients can unmask a sum of {min_clients} or more",
            threshold=s.threshold,
            cohort=len(s.cohort),
            min_clients=s.min_clients,
        )
    else:
        updates = _("readable: the coordinator sees this site's update")
    trained = [
        (_("Training in a round"), training),
        (_("Weight of its update"), weight),
        (_("Metrics it reports"), ", ".join(a.reported)),
    ]
    return [
        (_("Task"), ", ".join([a.task, *(f"{name} = {value}" for name, value in a.task_options.items())])),
        *(() if a.custom and a.custom.is_statistic else trained),
        *_algorithm(a),
        (_("Updates"), updates),
        (_("Differential privacy"), _("none") if a.dp.mode == "off" else labels.privacy_mode(a.dp)),
    ]


def _algorithm(a: Assignment) -> list[tuple[str, str]]:
    """The site's algorithm and what it sends, if it does more than train the model."""
    if (custom := a.custom) is None:
        name = _("plain training") if a.algorithm == "plain" else a.algorithm
        return [(_("Algorithm"), name + (_(", proximal term {mu:g}", mu=a.mu) if a.mu else ""))]
    asked = {name: value for name, value in custom.options.items() if name != "dictionary"}  # the site has accepted it
    options = "".join(f", {name} = {value}" for name, value in asked.items())
    sent = [_("the change of the model")] if custom.model is None else [*custom.model]
    sent += [f"{t.name} ({' × '.join(map(str, t.shape)) or 1})" for t in custom.sends]
    return [
        (_("Algorithm"), f"{custom.name}{options}"),
        (_("SHA-256 of the algorithm's file"), custom.sha256),
        (_("Tensors it sends"), ", ".join(sent)),
    ]


def said_of(message: SentMessage) -> str:
    """A message's readable content in one line; empty for encrypted ones."""
    said = message.said or {}
    named = {key: said[key] for key in ("request", "name", "version") if key in said}
    if said.get("weight") is not None:
        named["weight"] = f"{said['weight']:g}"
    parts = [told(said["detail"]) or said["code"]] if message.kind == "failure" else list[str]()
    parts += [f"{_(key)} {value}" for key, value in named.items()]
    for name, total in sorted((said.get("metrics") or {}).items()):
        parts.append(f"{name} {total['sum']:.4g} / {total['count']:g}")
    parts += [f"{_(key)} {', '.join(map(str, said[key]))}" for key in ("tasks", "gpus") if said.get(key)]
    return "; ".join(parts)


def now() -> datetime:
    return datetime.now(UTC)


def at(text: str) -> datetime:
    """Parse a time of the record."""
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        raise OperatorError(f"{text!r} in the record is not a time") from None
