"""What the site's page and `murmur client code show` say about an offer."""

from dataclasses import dataclass

from murmur.protocol.offers import Offer
from murmur.protocol.studies import STUDY
from murmur.protocol.system.declared_arguments import declarations_in_offer
from murmur.protocol.usual_arguments import is_usual
from murmur.web.text.language import _

from ..offers.changes import FileChange, file_changes, visible
from ..offers.decisions import ReceivedOffer, SiteOffers
from ..offers.requirements import unmet
from ..settings import Settings


@dataclass(frozen=True, kw_only=True, slots=True)
class CodeReview:
    """An offer for a reviewer.

    Attributes:
        facts: Its author, purpose and so on, each with a label.
        arguments: As `suggested_arguments` returns them.
        earlier: The accepted code that the files are compared with, if any.
    """

    received: ReceivedOffer
    facts: list[tuple[str, str]]
    arguments: dict[str, bool]
    earlier: ReceivedOffer | None
    files: list[FileChange]


def review_of(offers: SiteOffers, settings: Settings, received: ReceivedOffer, *, whole: bool = False) -> CodeReview:
    """Return an offer with its changes since the last accepted code, or with all its lines if `whole` is set."""
    offer = offers.files(received.sha256)
    earlier = None if whole else offers.last_accepted(received.task, before=received)
    earlier_offer = offers.files(earlier.sha256) if earlier else None
    facts = [
        (_("Offered by"), visible(received.author)),
        (_("Purpose"), visible(" ".join(received.purpose.split())) or _("not stated")),
        (_("Class"), _with_earlier(offer.reference, earlier_offer and earlier_offer.reference)),
        (_("Data that it may read"), _describe_data(settings, received.task)),
        (_("Requirements"), _describe_requirements(settings, offer, earlier_offer)),
    ]
    arguments = suggested_arguments(offers, received)
    if arguments:
        facts.append((_("Usual settings"), ", ".join(arguments)))
    if others := [name for name in declarations_in_offer(offer).by_name if name not in arguments]:
        facts.append((_("Closed unless you name them"), ", ".join(others)))
    if received.is_copy:
        facts = [(_("Purpose"), _("A copy of installed code, which evaluates the models that it has trained"))]
    files = file_changes(offer, earlier_offer)
    return CodeReview(received=received, facts=facts, arguments=arguments, earlier=earlier, files=files)


def suggested_arguments(offers: SiteOffers, received: ReceivedOffer) -> dict[str, bool]:
    """Return an offer's usual settings, each with whether its acceptance should open it.

    One stays closed if the staff have closed it in the last code that had it.
    """
    if received.is_copy:
        return {}
    was_opened: dict[str, bool] = {}
    for sha256, open_names in offers.opened_arguments(received.task):
        was_opened |= {name: name in open_names for name in declarations_in_offer(offers.files(sha256)).by_name}
    declared = declarations_in_offer(offers.files(received.sha256)).by_name
    return {name: was_opened.get(name, True) for name in declared if is_usual(name)}


def status_of(offer: ReceivedOffer) -> tuple[str, str]:
    """Return an offer's state in words, and its tone: "ok", "warn", "bad" or "mute"."""
    if offer.is_copy:
        return (_("Withdrawn"), "mute") if offer.state == "denied" else (_("Kept for its models"), "ok")
    if offer.state == "denied":
        return _("Denied"), "mute"
    if offer.state == "waiting":
        return (_("Waiting for review"), "warn") if offer.is_open else (_("No longer offered"), "mute")
    if offer.trial is None:
        return (_("Accepted, being checked"), "warn") if offer.is_open else (_("Accepted"), "ok")
    if offer.trial.site_faults:
        return _("Accepted, but this machine could not check it"), "bad"
    return (_("Accepted"), "ok") if offer.trial.ok else (_("Accepted, but its check failed"), "bad")


def _with_earlier(text: str, earlier_text: str | None) -> str:
    if earlier_text in (None, text):
        return text
    return _("{new} (before: {old})", new=text, old=earlier_text)


def _describe_data(settings: Settings, task: str) -> str:
    source = settings.open_tasks.get(task)
    if source is None:
        return _("none, because the task is no longer open")
    if not settings.trainer.confine:
        return _("everything that the agent can read, including its key, because confine is off")
    if source.startswith(STUDY):
        return _("this site's rows of the study {study}", study=source.removeprefix(STUDY))
    return source


def _describe_requirements(settings: Settings, offer: Offer, earlier: Offer | None) -> str:
    """List the requirements. Behind a launcher, only the check can tell which are missing."""
    missing = [] if settings.trainer.launcher else unmet(offer.requirements)
    described: list[str] = []
    for requirement in offer.requirements:
        if requirement in missing:
            described.append(_("{requirement} (not installed)", requirement=requirement))
        elif earlier and requirement not in earlier.requirements:
            described.append(_("{requirement} (new)", requirement=requirement))
        else:
            described.append(requirement)
    return ", ".join(described) or _("none")
