"""The part of the service for studies: their data dictionaries and the lists of their sites."""

from collections.abc import Sequence
from typing import Any

from murmur.protocol.errors import BadRequest, Conflict
from murmur.protocol.recipe import Recipe
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.studies import StudyView, dictionary_sha256
from murmur.protocol.views.roles import Account, Owner

from ..store import Store


class Studies:
    """The service's operations on studies.

    `account` is the account named `by`. Actions raise NotAllowed unless it has `Right.LEAD` for the study.
    """

    _store: Store

    def studies(self) -> list[StudyView]:
        """Return the current data dictionary of each study, sorted by name."""
        return self._store.studies.all()

    def study(self, name: str) -> StudyView:
        """Return a study's current data dictionary. Raises NotFound."""
        return self._store.studies.get(name)

    def study_owner(self, name: str) -> Owner | None:
        """Return who published a study first; None if it is from before studies had owners, or does not exist."""
        return self._store.studies.owner(name)

    def publish_study(self, name: str, values: dict[str, Any], by: str, *, account: Account | None = None) -> StudyView:
        """Publish a study's dictionary. Sites take part again once they have accepted it."""
        if values.get("name") != name or not isinstance(values.get("columns"), dict):
            raise BadRequest("a study's dictionary has its name and a table of columns")
        self._store.studies.publish(name, dictionary_sha256(values), values, by=by, account=account)
        return self.study(name)

    def release_study(self, name: str, sites: Sequence[str], by: str, *, account: Account | None = None) -> StudyView:
        """Freeze the list of a study's sites. Raises NotFound, and Conflict if that could reveal a site's sums."""
        self._store.studies.release(self.study(name).name, sites, by=by, account=account)
        return self.study(name)

    def _require_release(self, recipe: Recipe) -> None:
        """Raise Conflict unless an analysis sums over exactly the sites of its study's current release.

        Sites refuse sums over nearly the same sites, so any other analysis would block those of the release for good.
        """
        if recipe.run_kind is not RunKind.ANALYSIS or not self._store.studies.owner(recipe.task):
            return

        releases = self.study(recipe.task).releases
        if not releases:
            raise Conflict(f"the study has no release yet. Its owner makes one: murmur study release {recipe.task}")
        sites = releases[-1].sites
        if set(recipe.cohort.clients) != set(sites) or recipe.min_updates_per_sum < len(sites):
            raise Conflict(f"an analysis needs exactly the sites of its study's current release: {', '.join(sites)}")
