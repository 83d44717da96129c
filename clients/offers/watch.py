"""Keeps a site's offers and the coordinator's copy of its answers up to date, and checks accepted code."""

import logging
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from murmur.engine.task.job import Cancelled
from murmur.protocol.encoding import b64, unb64
from murmur.protocol.errors import BadRequest, MurmurError, NotFound, PeerError
from murmur.protocol.messages import Accepted
from murmur.protocol.offers import (
    ROUTE,
    ListedOffer,
    Offer,
    OfferAnswer,
    OfferList,
    Review,
    review_bytes,
)

from ..agent.requests import Channel, message_json
from ..agent.retries import jitter
from ..identity import Identity
from ..settings import Settings, SitePolicy
from .decisions import ReceivedOffer, SiteOffers, Trial
from .trial import public_levels, run_trial
from .workplace import find_sandbox_problem

log = logging.getLogger(__name__)

ASK_S = 2.0  # between two requests for the list
CLOSED_S = 60.0  # the same at a site that has closed its tasks, and may still deny code


class OfferWatch:
    """The background work of a site that has open tasks, or had them.

    Attributes:
        sandbox_problem: Why the sandbox failed its last test, or empty.
    """

    def __init__(
        self, offers: SiteOffers, identity: Identity, settings: Callable[[], Settings], may_work: Callable[[], bool]
    ) -> None:
        """`settings` returns the current ones. `may_work` returns False while the site is stopped or closed."""
        self._offers = offers
        self._identity = identity
        self._settings = settings
        self._may_work = may_work
        self._trial_thread: threading.Thread | None = None
        self._sent_decisions = set[int | None]()
        self.sandbox_problem = ""

    def run(self, link: Channel, stopped: threading.Event) -> None:
        """Call `update` until `stopped` is set. The sandbox is tested first, and whenever its settings change."""
        has_had_offers = any(not received.is_copy for received in self._offers.all())
        tested_for: object = None
        ask_at = 0.0
        pause_s = 0.0
        while not stopped.wait(pause_s):
            pause_s = ASK_S * jitter.uniform(0.8, 1.2)
            settings = self._settings()
            if (settings.open_tasks, settings.trainer) != tested_for:
                tested_for = (settings.open_tasks, settings.trainer)
                self._test_sandbox(settings)
                has_had_offers |= bool(settings.open_tasks)
                ask_at = 0.0
            if not has_had_offers or time.monotonic() < ask_at:
                continue

            ask_at = 0.0 if settings.open_tasks else time.monotonic() + CLOSED_S
            try:
                self.update(link)
            except (MurmurError, OSError) as error:  # polls meet the same error, and log it
                log.debug("offers not updated", extra={"why": str(error)})

    def _test_sandbox(self, settings: Settings) -> None:
        self.sandbox_problem = find_sandbox_problem(settings) if settings.open_tasks else ""
        if self.sandbox_problem:
            log.error("this site refuses all offers", extra={"why": self.sandbox_problem})

    def update(self, link: Channel) -> None:
        """Fetch new offers, follow the site's reviewers, start a check that is due, and send changed answers."""
        listed_offers = link.bearer("GET", ROUTE, OfferList, tries=1).offers
        self._offers.set_open({listed.sha256 for listed in listed_offers if listed.run})
        for listed in listed_offers:
            try:
                self._update_one(link, listed)
            except PeerError as error:  # one bad offer must not hold up the others
                log.warning("an offer was not handled", extra={"code": listed.sha256, "why": error.detail})

        self._send_unlisted_denials(link, {listed.sha256 for listed in listed_offers})

    def _send_unlisted_denials(self, link: Channel, listed_hashes: Collection[str]) -> None:
        """Send the denials of old offers once, because other sites may still rely on this one's signature."""
        for received in self._offers.all():
            is_news = received.state == "denied" and received.decision_id not in self._sent_decisions
            if is_news and received.sha256 not in listed_hashes and not received.is_copy:
                with suppress(NotFound):
                    _send_answer(link, received, self._answer(received, None))
                self._sent_decisions.add(received.decision_id)

    def _update_one(self, link: Channel, listed: ListedOffer) -> None:
        open_tasks = self._settings().open_tasks
        is_for_open_task = listed.run and listed.recipe.get("task") in [*open_tasks]
        if is_for_open_task and self._offers.find(listed.sha256) is None:
            self._fetch(link, listed)

        received = self._offers.find(listed.sha256)
        if received is None or (received.task not in open_tasks and received.state != "denied"):
            return
        received = self._recover_denial(received, listed)
        received = self._follow_reviewers(received, listed)
        answer = self._answer(received, listed.run)
        if answer.state == "checking" and listed.run:
            self._start_trial(received, listed)
        if answer != listed.answer:
            _send_answer(link, received, answer)

    def _fetch(self, link: Channel, listed: ListedOffer) -> None:
        offer = link.bearer("GET", f"{ROUTE}/{listed.sha256}", Offer, tries=1)
        if offer.sha256 != listed.sha256 or offer.task != listed.recipe["task"]:
            raise PeerError("the coordinator sent other files than the offer's hash names, or files of another task")
        self._offers.add(offer, listed.author, listed.purpose)
        log.warning("code was offered to this site", extra={"code": offer.sha256, "task": offer.task})

    def _recover_denial(self, received: ReceivedOffer, listed: ListedOffer) -> ReceivedOffer:
        """Take over a denial that only the coordinator remembers, because the site's folder was restored."""
        staff_have_news = not received.reviewer and (received.decided_at or "") > listed.answer.denied_at
        if listed.answer.state != "denied" or received.state == "denied" or staff_have_news:
            return received
        log.warning("the coordinator remembers that this site has denied code", extra={"code": received.sha256})
        self._offers.decide(received.sha256, "denied")
        return self._offers.named(received.sha256)

    def _follow_reviewers(self, received: ReceivedOffer, listed: ListedOffer) -> ReceivedOffer:
        """Accept an offer while a trusted reviewer's signature is listed, unless the site's staff have decided."""
        policy = self._settings().policy
        reviewers = [review.site for review in listed.reviews if is_trusted_review(review, listed.sha256, policy)]
        if received.state == "waiting" and reviewers:
            self._offers.decide(received.sha256, "accepted", reviewers[0])
        elif received.state == "accepted" and received.reviewer not in ("", *reviewers):
            self._offers.decide(received.sha256, "waiting", received.reviewer)
        return self._offers.named(received.sha256)

    def _answer(self, received: ReceivedOffer, run: str | None) -> OfferAnswer:
        """Return what the site says about an offer. A failed check only counts for its own run's recipe."""
        if received.state == "denied":
            return OfferAnswer(state="denied", denied_at=received.decided_at or "")
        if self.sandbox_problem:
            return OfferAnswer(state="unconfined")
        if received.state == "waiting":
            return OfferAnswer()

        signature = "" if received.reviewer else b64(self._identity.key.sign(review_bytes(received.sha256)))
        accepted = OfferAnswer(state="checking", signature=signature, reviewer=received.reviewer or None)
        trial = received.trial
        if trial is None or (not trial.ok and run not in (None, trial.run)):
            return accepted
        outcome = {"state": "ready" if trial.ok else "unfit", "missing": (*trial.missing,)}
        return accepted.model_copy(update=outcome | {"checks": public_levels(trial)})

    def _start_trial(self, received: ReceivedOffer, listed: ListedOffer) -> None:
        """Check accepted code in another thread, unless a check is running or the site may not work."""
        if not self._may_work() or (self._trial_thread and self._trial_thread.is_alive()):
            return
        self._trial_thread = threading.Thread(target=self._try, args=(received, listed), name="trial", daemon=True)
        self._trial_thread.start()

    def _try(self, received: ReceivedOffer, listed: ListedOffer) -> None:
        def given_up() -> bool:
            current = self._offers.named(received.sha256)
            return not self._may_work() or not current.is_open or current.decision_id != received.decision_id

        facts = {"code": received.sha256}
        try:
            offer = self._offers.files(received.sha256)
            trial = run_trial(self._settings(), offer, listed.recipe, listed.run or "", given_up, received.open_args)
            self._offers.keep_trial(received, trial)
            log.info("offered code was checked", extra={**facts, "ready": trial.ok})
            _log_machine_problems(trial)
        except Cancelled:
            log.info("the check of offered code was cancelled", extra=facts)
        except (MurmurError, OSError) as error:
            log.error("offered code was not checked", extra={**facts, "why": str(error)})


def _log_machine_problems(trial: Trial) -> None:
    for finding in trial.site_faults:
        log.error("this machine can't run offered code", extra={"why": finding.said, "remedy": finding.todo})
    if finding := trial.unused_gpus:
        log.warning("the GPUs stay unused", extra={"why": finding.said, "remedy": finding.todo})


def _send_answer(link: Channel, offer: ReceivedOffer, answer: OfferAnswer) -> None:
    link.signed(f"{ROUTE}/{offer.sha256}/answer", message_json(answer), Accepted, tries=1)


def is_trusted_review(review: Review, sha256: str, policy: SitePolicy) -> bool:
    """Return whether one of the policy's reviewers has signed an offer, with the key that the policy has for it."""
    if review.site not in policy.code_reviewers:
        return False
    try:
        public_key = unb64(review.public_key)
        Ed25519PublicKey.from_public_bytes(public_key).verify(unb64(review.signature), review_bytes(sha256))
    except BadRequest, InvalidSignature, ValueError:
        return False
    return policy.key_is_trusted(review.site, public_key) is True
