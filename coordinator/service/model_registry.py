"""The aliases and the lineage of versions, and which of them users may have."""

from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import NotFound
from murmur.protocol.reasons import reason_fields
from murmur.protocol.recipe import Recipe
from murmur.protocol.run_kinds import DeletedVersions
from murmur.protocol.views import PrivacyView, RunView, VersionView
from murmur.protocol.views.registry import LineageView

from ..store import Store


def with_aliases(store: Store, versions: list[VersionView]) -> list[VersionView]:
    """Return the versions, each with the aliases that point to it."""
    aliases: dict[tuple[str, int], tuple[str, ...]] = {}
    for alias in store.registry.aliases():
        target = (alias.version.run, alias.version.n)
        aliases[target] = (*aliases.get(target, ()), alias.alias)

    def add_aliases(version: VersionView) -> VersionView:
        names = aliases.get((version.run, version.n))
        return version.model_copy(update={"aliases": names}) if names else version

    return [add_aliases(version) for version in versions]


def require_not_withheld(store: Store, sha256: str) -> None:
    """Raise NotFound if this file is only an intermediate version, which its run deletes when it ends."""
    versions = store.runs.all_with_hash(sha256)
    if versions and all(_is_intermediate(store, version.run, version.n) for version in versions):
        raise NotFound("this version is only for the run's sites, because it has sums that the result withholds")


def require_downloadable(store: Store, sha256: str, credential: str) -> None:
    """Raise NotFound if this file is withheld from the holder of this credential.

    The studies of early builds kept their intermediate versions when they ended. The token in `operator.json` gets
    these, because whoever can read it can also read the coordinator's files.
    """
    if credential and store.credentials.is_machine_token(credential):
        runs = {version.run for version in store.runs.all_with_hash(sha256)}
        if all(store.runs.view(run).over for run in runs):
            return
    require_not_withheld(store, sha256)


def _is_intermediate(store: Store, run: str, n: int) -> bool:
    if not n:  # it has no sums
        return False
    deleted_versions = store.runs.recipe(run).run_kind.rules.deleted_versions
    if deleted_versions is not DeletedVersions.INTERMEDIATE:
        return deleted_versions is DeletedVersions.ALL
    view = store.runs.view(run)
    return view.state != "finished" or n != view.version


def lineage(store: Store, run: str, n: int) -> LineageView:
    """Return where version `n` of a run came from: its recipe, code, contributors, metrics and privacy cost.

    Raises:
        NotFound: There is no such run or version.
    """
    run_view = store.runs.view(run)
    versions = with_aliases(store, store.runs.versions(run, n=n, most=1))  # the newest version up to n
    if not versions or versions[0].n != n:
        raise NotFound(f"the run {run!r} has no version {n}")

    version = versions[0]
    origin = store.registry.origin(run, n)
    privacy = _privacy_spent(store, run_view, n)
    if finish := store.reopening.finished_with(run, n):  # later rounds don't change a finished model's past
        recipe = Recipe.model_validate(finish.recipe)
        as_finished = {
            "recipe": recipe,
            "rounds": recipe.rounds,
            "state": "finished",
            **reason_fields(""),
            **finish.arguments,
        }
        run_view = run_view.model_copy(update=as_finished)
        origin = origin._replace(recipe=sha256_hex(canonical_json(finish.recipe)))

    offer = store.offers.find(run_view.recipe.task_sha256) if run_view.recipe.task_sha256 else None
    return LineageView(
        version=version,
        run=run_view,
        aliases=version.aliases,
        contributors=len(store.runs.contributors(run, n)),
        code=origin.code,
        recipe=origin.recipe,
        manifest=origin.manifest,
        origin=origin.version,  # the version of another run from which this run started, if any
        creator=origin.creator,
        metrics=store.runs.metrics(run, n, n),
        privacy=privacy,
        offer_requirements=offer.requirements if offer else None,
        offer_files=tuple(offer.files) if offer else (),
    )


def _privacy_spent(store: Store, run: RunView, n: int) -> PrivacyView | None:
    """Return the privacy cost of version `n`: as recorded when it was created, or the total for an ended run's last."""
    total = run.privacy
    if total is None or not n:
        return None
    if (n == run.version and run.over) or run.recipe.dp.mode == "off":  # sites only report a script's total
        return total
    recorded = store.registry.spent(run.id, n)
    return PrivacyView.model_validate(total.model_dump() | recorded) if recorded else None
