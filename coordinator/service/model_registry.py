"""Lineage of versions, and their model cards."""

from __future__ import annotations

from murmur.protocol.errors import NotFound
from murmur.protocol.views import PrivacyView, RunView, VersionView
from murmur.protocol.views.registry import LineageView

from ..store import Store


def named(store: Store, versions: list[VersionView]) -> list[VersionView]:
    """The versions with the aliases that point to them."""
    names: dict[tuple[str, int], tuple[str, ...]] = {}
    for a in store.registry.aliases():
        key = (a.version.run, a.version.n)
        names[key] = (*names.get(key, ()), a.alias)
    return [v.model_copy(update={"aliases": names[key]}) if (key := (v.run, v.n)) in names else v for v in versions]


def lineage(store: Store, run: str, n: int) -> LineageView:
    """The lineage of a version; raises NotFound."""
    view = store.runs.view(run)
    versions = named(store, store.runs.versions(run, n=n, most=1))
    if not versions or versions[0].n != n:
        raise NotFound(f"the run {run!r} has no version {n}")
    version = versions[0]
    origin = store.registry.origin(run, n)
    return LineageView(
        version=version,
        run=view,
        aliases=version.aliases,
        contributors=len(store.runs.contributors(run, n)),
        code=origin.code,
        recipe=origin.recipe,
        manifest=origin.manifest,
        origin=origin.version,
        creator=origin.creator,
        metrics=store.runs.metrics(run, n, n),
        privacy=_privacy(store, view, n),
    )


def _privacy(store: Store, run: RunView, n: int) -> PrivacyView | None:
    """The privacy spent when version n was created: as recorded then, or the final value for the last version."""
    total = run.privacy
    if total is None or not n:
        return None
    if n == run.version and run.over:
        return total
    told = store.registry.spent(run.id, n)
    return PrivacyView.model_validate(total.model_dump() | told) if told else None
