"""The recipe of a real run that is started with its code alone."""

import time
from collections.abc import Mapping, Sequence
from typing import Any

from murmur.client import Client
from murmur.engine.task.task_code import task_code
from murmur.protocol.errors import OperatorError
from murmur.protocol.offers import OPEN
from murmur.protocol.recipes.choices import DEFAULTS
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.sites import reported_app
from murmur.protocol.views import ClientView

EDIT_WAIT_S = 3.0  # an agent needs about a second to notice an edit and to report it
POLL_S = 0.25


def presets_for_code(
    reference: str, client: Client, chosen: Mapping[str, Any], *, is_offer: bool = False
) -> dict[str, Any]:
    """Return the name and the task of a run without a recipe file, and a minimum that few sites without masks reach.

    Raises:
        OperatorError: The user has not chosen a task, and the sites have this code under no name or under several.
    """
    task = chosen.get("task") or _task_at_sites(reference, client, is_offer=is_offer)
    presets: dict[str, Any] = {"name": task, "task": task}

    if chosen.get("secure.on") is False and "cohort.size" not in chosen:
        site_count = sum(task in site.info.get("tasks", ()) for site in _active_sites(client))
        if 0 < site_count < DEFAULTS["cohort.min"]:
            presets["cohort.min"] = site_count
    return presets


def _task_at_sites(reference: str, client: Client, *, is_offer: bool) -> str:
    code = OPEN if is_offer else task_code(reference)
    deadline = time.monotonic() + EDIT_WAIT_S
    while True:
        sites = _active_sites(client)
        names = _tasks_with_code(reference, code, sites)
        if names or time.monotonic() >= deadline:
            break
        time.sleep(POLL_S)

    if len(names) == 1:
        return names.pop()
    if names:
        raise OperatorError(f"{reference} fits the tasks {', '.join(sorted(names))}: choose one with --set task=NAME")
    if is_offer:
        raise OperatorError("no site has reported a task that accepts offers: see docs/offers.md, or --set task=NAME")

    tasks = ", ".join(sorted({task for site in sites for task in site.info.get("tasks", ())})) or "none"
    remedy = "copy the same files to the sites, or train with their own code by --set task=NAME"
    if any(OPEN in site.info.get("code", {}).values() for site in sites):
        remedy = f"send it with --offer {reference}, or {remedy}"
    raise OperatorError(f"no site has reported the code of {reference} (their tasks: {tasks}): {remedy}")


def _active_sites(client: Client) -> list[ClientView]:
    return [site for site in client.clients() if site.state == "active"]


def _tasks_with_code(reference: str, code: str | None, sites: Sequence[ClientView]) -> set[str]:
    installed = [(site, task) for site in sites for task in site.info.get("tasks", ())]
    if InputKind.of(reference) is InputKind.FLOWER and not code:  # an app's folder has no hash
        return {task for site, task in installed if reported_app(site, task)}
    return {task for site, task in installed if site.info.get("code", {}).get(task) == code}
