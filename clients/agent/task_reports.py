"""What an agent's polls say about its tasks."""

from typing import Any

from murmur.engine.task.task_code import task_code
from murmur.protocol.offers import MAX_LISTED, OPEN

from ..offers.decisions import SiteOffers
from ..settings import Settings
from ..site.arguments import SiteArguments


def installed_codes(settings: Settings) -> dict[str, str]:
    """Return the current code of each task that has any, as "SHA256:Class"."""
    codes = {name: code for name, entry in settings.tasks.items() if (code := task_code(entry.reference))}
    return codes | dict.fromkeys(settings.open_tasks, OPEN)


def open_arguments(settings: Settings, offers: SiteOffers) -> dict[str, Any]:
    """Return the fields `arguments` and `offer_arguments` of `AgentInfo`."""
    entries = settings.tasks.items()
    by_task = {
        name: SiteArguments.of(name, entry).opened() for name, entry in entries if entry.open_args or entry.named_args
    }

    received = offers.all() if settings.open_tasks else []
    accepted = [offer for offer in received if offer.open_args and offer.task in settings.tasks]
    accepted.sort(key=lambda offer: not offer.is_open)  # those of open runs, and then the newest
    listed = accepted[:MAX_LISTED]
    of_tasks = {task: SiteArguments.of(task, settings.tasks[task]) for task in {offer.task for offer in listed}}
    by_offer = {offer.sha256: tuple(filter(of_tasks[offer.task].is_harmless, offer.open_args)) for offer in listed}
    return {"arguments": by_task, "offer_arguments": by_offer}
