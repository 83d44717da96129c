"""A stored result in its study's history: the sites' checks when it was computed, and what has changed since."""

from collections.abc import Mapping, Sequence
from typing import Any

from ..studies import SiteStatus, StudyView, reported_columns
from ..views import ClientView, RunView
from .base import Result
from .outdated import Outdated

# The keys of a column's definition that change no number. A result names its own event.
_DESCRIPTIVE_KEYS = ("label", "labels", "usual", "event", "ordered")


def with_history[R: Result](result: R, run: RunView, study: StudyView, clients: Sequence[ClientView]) -> R:
    """Return a run's result with the warnings that it was computed with, and marked if a later change outdated it.

    Args:
        result: The result as its version stores it.
        run: Its run, which has recorded what the sites reported about their columns.
        study: The study as it is now.
        clients: The clients as they are now.
    """
    sites = run.recipe.cohort.clients
    checks = [
        SiteStatus(site=site, online=True, red=columns.red, yellow=columns.yellow)
        for site, columns in sorted(run.site_columns.items())
    ]

    redefined = _redefined_columns(result, study)
    # A site's mapping follows the dictionary, so the new definition is the cause.
    remapped = {name: names for name, names in _remapped_columns(run, clients).items() if name not in redefined}
    release = _later_release(run, study)
    unrecorded = [site for site in sites if site not in run.site_columns or not run.site_columns[site].mappings]

    # Empty fields stay unset, so that `to_dict` omits them.
    update: dict[str, Any] = {}
    if remapped or redefined or release:
        update["outdated"] = Outdated(remapped=remapped, redefined=redefined, release=release)
    if unrecorded:
        update["unrecorded"] = unrecorded
    return result.with_checks(checks, sites).model_copy(update=update)


def _remapped_columns(run: RunView, clients: Sequence[ClientView]) -> dict[str, list[str]]:
    """Return the run's columns for which a site now reports another mapping, with these sites."""
    sites_by_column: dict[str, list[str]] = {}
    for client in clients:
        recorded = run.site_columns.get(client.id)
        current = reported_columns(client.info, run.recipe.task)
        if not recorded or not current:
            continue
        for column, digest in recorded.mappings.items():
            if current.mappings.get(column, digest) != digest:
                sites_by_column.setdefault(column, []).append(client.id)
    return sites_by_column


def _redefined_columns(result: Result, study: StudyView) -> list[str]:
    if result.study == study.sha256:
        return []
    current_columns = study.values["columns"]
    return [
        name
        for name, definition in result.dictionary["columns"].items()
        if name not in current_columns or not _means_the_same(definition, current_columns[name])
    ]


def _means_the_same(earlier: Mapping[str, Any], current: Mapping[str, Any]) -> bool:
    """Return whether two definitions of a column give the same values, and each category has kept its label."""
    keys = {*earlier, *current}.difference(_DESCRIPTIVE_KEYS)
    has_same_values = all(earlier.get(key) == current.get(key) for key in keys)
    has_kept_labels = earlier.get("labels", {}).items() <= current.get("labels", {}).items()
    return has_same_values and has_kept_labels


def _later_release(run: RunView, study: StudyView) -> int | None:
    """Return the number of the study's current release, unless the run belongs to it."""
    if not study.releases:
        return None
    current = study.releases[-1].n
    return None if study.release_of(run.recipe.cohort.clients, run.recipe.strategy.options) == current else current
