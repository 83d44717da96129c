"""The Python client of a coordinator's HTTP API; also used by the commands.

`access.py` finds the coordinator and its token, and `transport.py` sends the requests.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import httpx
from pydantic import ValidationError

from murmur.client.access import Access, choose_access, find_access
from murmur.client.model_upload import send_model
from murmur.client.starting import start_once, start_recipe
from murmur.client.transport import Transport, parse_json
from murmur.client.version_names import find_version
from murmur.notebook import Run, overview
from murmur.protocol.errors import (
    BadRequest,
    NotAuthenticated,
    NotFound,
    OperatorError,
    PeerError,
    Unavailable,
)
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.mistakes import in_one_line
from murmur.protocol.offers import Offer
from murmur.protocol.preparation import ValuesRequest
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.choices import request_values
from murmur.protocol.recipes.clones import cloned_recipe, keeps_first_model
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.script_output import ScriptOutput
from murmur.protocol.studies import StudyView
from murmur.protocol.views import (
    OVER,
    ClientView,
    EventView,
    InvitationView,
    ManifestView,
    RunDetail,
    RunEstimate,
    RunView,
    VersionView,
)
from murmur.protocol.views.accounts import CredentialView, UserView
from murmur.protocol.views.audit import AuditView, LogReport
from murmur.protocol.views.budgets import RunBudget
from murmur.protocol.views.registry import AliasView, LineageView, Retention
from murmur.protocol.views.roles import Role
from murmur.protocol.views.run_lists import MAX_RUNS, PAGE, RunPage, RunQuery, State
from murmur.study import PublishedStudy
from murmur.web.run.wait_log import watch_aloud

__all__ = ["Access", "Client", "Pruned", "find_access"]

AGAIN_S = 1.0  # the pause before reconnecting to a lost event stream


class Pruned(NamedTuple):
    """Model files that were deleted, or are due to be: their number and their size."""

    versions: int
    bytes: int


class Client(Transport):
    """A connection to a coordinator, for everything that the dashboard and the commands do.

    Methods raise subclasses of `MurmurError`, such as `NotFound`, `NotAllowed` and `Unavailable`.

    Example:
        ```python
        with Client("https://coordinator.example:8443", token) as client:
            run = client.start_run(load_recipe(Path("recipe.toml")))
            for event in client.watch(run):
                print(event.kind, event.data)
            client.pull(client.versions(run)[0].sha256, Path("model.safetensors"))
        ```

    Args:
        access: The coordinator's address, or an `Access`. By default `MURMUR_URL`, or else the coordinator on this
            machine.
        token: An API token from `murmur coordinator token`. By default `MURMUR_TOKEN`.
        url: The address as a keyword, instead of the first argument.
        ca: A PEM file with the certificate authority to trust. By default `MURMUR_CA`, or else the system's.
        answer_s: The timeout for responses, in seconds. By default 60.
    """

    def __init__(
        self,
        access: str | Access | None = None,
        token: str | None = None,
        *,
        url: str | None = None,
        ca: str | Path | None = None,
        answer_s: float | None = None,
    ) -> None:
        super().__init__(choose_access(url or access, token, ca), answer_s)

    def close(self) -> None:
        """Close the connections. A `with` block does this at its end."""
        self._http.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _repr_html_(self) -> str:
        return overview(self.url, self.run_page(limit=20))

    def runs(
        self,
        *,
        search: str = "",
        name: str = "",
        state: State = "",
        task: str = "",
        dp: bool = False,
        sort: str = "-created",
        after: str = "",
        before: str = "",
        limit: int | None = None,
    ) -> list[RunView]:
        """List runs, newest first.

        Args:
            search: Text in the name, the id, the description or the tags.
            name: The exact name.
            state: One state, or `going` for all runs that have not ended, or `over` for all that have.
            task: The task's name.
            dp: Only runs with differential privacy.
            sort: `created`, `name`, `task`, `state`, `metric.NAME` or `best.NAME`. A minus sign reverses the order.
            after: Start after this cursor of a `RunPage`.
            before: End before this cursor.
            limit: The maximum number of runs, up to 500. By default, all.
        """
        query: dict[str, Any] = dict(search=search, name=name, state=state, task=task, dp=dp, sort=sort, before=before)
        runs: list[RunView] = []
        while True:
            page = self.run_page(**query, after=after, limit=MAX_RUNS if limit is None else limit)
            runs += page.runs
            if not page.after or limit is not None:
                return runs
            after = page.after

    def run_page(
        self,
        *,
        search: str = "",
        name: str = "",
        state: State = "",
        task: str = "",
        dp: bool = False,
        sort: str = "-created",
        after: str = "",
        before: str = "",
        limit: int = PAGE,
    ) -> RunPage:
        """Get one page of runs, with their total and the cursors of its neighbours. Arguments are as for `runs`.

        Raises:
            BadRequest: A filter has an invalid value.
        """
        try:
            filters = RunQuery(
                search=search,
                name=name,
                state=state,
                task=task,
                dp=dp,
                sort=sort,
                after=after,
                before=before,
                limit=limit,
            )
        except ValidationError as error:
            raise BadRequest(in_one_line(error.errors())) from None

        params = filters.model_dump(exclude_defaults=True) | {"limit": limit}
        response = self._request("GET", "/runs", params=params)
        runs = [RunView.model_validate(row) for row in parse_json(response)]

        # The Link header has the addresses of the neighbouring pages, each with its cursor as a query parameter.
        cursors: dict[str, str] = {}
        for cursor_name, relation in (("after", "next"), ("before", "prev")):
            if relation in response.links:
                neighbour_url = httpx.URL(response.links[relation]["url"])
                cursors[cursor_name] = neighbour_url.params[cursor_name]

        total = int(response.headers.get("x-total-count", len(runs)))
        return RunPage(runs=tuple(runs), total=total, **cursors)

    def run(self, run: str, *, rounds: int | None = None, before: int | None = None) -> Run:
        """Get a run with its rounds and metrics.

        Args:
            run: The run's id.
            rounds: Only this many of the newest rounds; older versions then have only an outline of their metrics.
                Use it for frequent calls.
            before: Only rounds before this one.
        """
        params = {name: n for name, n in (("rounds", rounds), ("before", before)) if n is not None}
        return Run.model_validate(self._request_json("GET", f"/runs/{run}", params=params))

    def estimate(self, recipe: Recipe, model: Path | None = None) -> RunEstimate:
        """Estimate a run without starting it: bytes per client, clients needed, epsilon.

        Args:
            recipe: The run's settings.
            model: A safetensors file of the first model, which is uploaded. Without it, the bytes are unknown.
        """
        body = {"recipe": request_values(recipe), "model": model and send_model(self._request, model)}
        return RunEstimate.model_validate(self._request_json("POST", "/runs/estimate", json=body))

    def start_run(
        self,
        recipe: Recipe,
        model: Path | None = None,
        *,
        code: str = "",
        is_random: bool = False,
        profile: TaskProfile | None = None,
        values: ValuesRequest | None = None,
        is_from_code: bool = False,
    ) -> str:
        """Start a run and return its id.

        Args:
            recipe: The run's settings. If it sets no seed, a repeated masked run gets a new one.
            model: The first model, a canonical safetensors file. Without it, one client creates the model from its
                installed task and the recipe's seed.
            code: The SHA-256 of the task's file that made the model, for the lineage of its versions.
            is_random: Whether the model has only random weights. That implies `is_from_code`.
            profile: The task's own settings. Commands pass them if they have loaded the task.
            values: What is known about the values of `murmur.shared`, if `model` doesn't have them.
            is_from_code: Whether the task's code has built the model, so that the sites may build a clone's again.
        """
        sha256 = model and send_model(self._request, model)
        start = partial(start_recipe, is_from_code=is_from_code or is_random, profile=profile, values=values)
        return start(self._request, recipe, sha256, code)

    def offer(self, offer: Offer) -> str:
        """Store a task's source files from `murmur.offering.make_offer`, and return their hash.

        A run whose recipe has that hash as its `task_sha256` offers them to the sites.
        """
        return self._request_json("POST", "/offers", json=offer.model_dump(mode="json"))["sha256"]

    def offered_code(self, sha256: str) -> Offer:
        """Get the files that a run has offered, by its recipe's `task_sha256`, and check their hash."""
        offer = Offer.model_validate(self._request_json("GET", f"/offers/{sha256}"))
        if offer.sha256 != sha256:
            raise PeerError("the coordinator sent other files than the offer's hash names")
        return offer

    def clone_run(self, run: str, *, init: str = "", renew_shared: bool = False, **changes: Any) -> str:
        """Start a run with the settings that were chosen for another, and return its id. All others are derived again.

        It keeps first weights that a user has given. The sites build a script's first model again, and a task's if
        its code has changed.

        Args:
            run: The other run's id.
            init: A version to start from instead, such as "heart@3".
            renew_shared: Compute the values of `murmur.shared` again, and build the first model with them.
            **changes: Recipe settings, with `__` for the dot: `rounds=50, args__lr=0.1`. A masked run gets a new seed
                unless you give one.
        """
        original = self.run(run, rounds=0).run
        recipe = cloned_recipe(original, changes)
        start = partial(start_recipe, self._request, recipe, clone_of=original.id)
        if init and not renew_shared:
            return start(self.version(init).sha256)

        has_first_version = any(version.n == 0 for version in self.versions(run, n=0))
        first = self.lineage(run, 0) if has_first_version else None
        if renew_shared:
            if init or (first and not first.comes_from_code):
                raise OperatorError("given weights keep their shared values: start a new run from the code instead")
            return start(None, values=ValuesRequest(renew=True))
        if first is None or not keeps_first_model(first, recipe, self.clients()):
            return start(None)
        return start(first.version.sha256, original.model_code, is_from_code=first.comes_from_code)

    def stop_run(self, run: str) -> RunDetail:
        """End a run. Its versions stay."""
        return RunDetail.model_validate(self._request_json("POST", f"/runs/{run}/stop"))

    def ask_for_output(self, run: str, site: str) -> None:
        """Ask a site's staff for what its script has printed in a run. `script_outputs` has their answer."""
        self._request("POST", f"/runs/{run}/outputs/{quote(site, safe='')}")

    def script_outputs(self, run: str) -> list[ScriptOutput]:
        """Return what each site has sent of its script's output."""
        return [*map(ScriptOutput.model_validate, self._request_json("GET", f"/runs/{run}/outputs"))]

    def pause_run(self, run: str) -> RunDetail:
        """Pause a run. Sites may finish and upload their current work."""
        return RunDetail.model_validate(self._request_json("POST", f"/runs/{run}/pause"))

    def resume_run(self, run: str, *, rounds: int | None = None) -> RunDetail:
        """Continue a paused, failed or stopped run from its last version.

        Args:
            run: The run's id.
            rounds: A new, larger total of rounds, for a run that has ended. A finished run needs it.
        """
        query = "" if rounds is None else f"?rounds={rounds:d}"
        return RunDetail.model_validate(self._request_json("POST", f"/runs/{run}/resume{query}"))

    def prune_run(self, run: str, *, every: int = 10) -> Pruned:
        """Delete model files of a run. The first, newest, best and aliased versions keep theirs.

        Args:
            run: The run's id.
            every: Also keep the versions whose number is a multiple of this; 0 keeps none of them.
        """
        counts = self._request_json("POST", f"/runs/{run}/prune", json={"every": every})
        return Pruned(counts["versions"], counts["bytes"])

    def delete_run(self, run: str, *, force: bool = False) -> None:
        """Delete an ended run with its model files. Its privacy budget and audit log stay.

        Args:
            run: The run's id.
            force: Also if an alias could roll back to one of its versions. A rollback then skips these.
        """
        self._request("DELETE", f"/runs/{run}", params={"force": True} if force else {})

    def delete_version(self, run: str, n: int) -> None:
        """Delete the file of a version. Its metrics and lineage stay."""
        self._request("DELETE", f"/runs/{run}/versions/{n}")

    def retention(self) -> list[Retention]:
        """List the rules by which the coordinator deletes model files once an hour."""
        return self._get_many(Retention, "/retention")

    def set_retention(
        self, model: str | None = None, *, every: int = 10, days: float = 30, dry_run: bool = False
    ) -> Pruned:
        """Set a rule that prunes old versions like `prune_run`, and return what is due now.

        Args:
            model: The model's name. By default, all models without their own rule.
            every: As for `prune_run`.
            days: The age at which a version is pruned.
            dry_run: Only count; don't set the rule.
        """
        rule = {"model": model, "every": every, "days": days}
        counts = self._request_json("PUT", "/retention", json=rule, params={"dry_run": dry_run})
        return Pruned(counts["versions"], counts["bytes"])

    def remove_retention(self, model: str | None = None) -> None:
        """Remove a model's rule, or the one for all models."""
        self._request("DELETE", "/retention", params={"model": model} if model else {})

    def manifests(self, run: str) -> list[ManifestView]:
        """List the manifests of a run's committed rounds, oldest first."""
        return self._get_many(ManifestView, f"/runs/{run}/manifests")

    def manifest(self, run: str, round: int) -> str:
        """Get the manifest of one round, byte for byte, because the next manifest contains its hash."""
        return self._request("GET", f"/runs/{run}/manifests/{round}").text

    def clients(self) -> list[ClientView]:
        """List the enrolled organizations, with their state and key fingerprint."""
        return self._get_many(ClientView, "/clients")

    def invite(self, name: str) -> InvitationView:
        """Create an invitation, whose `join` is the join string. It replaces an unused one for the same name."""
        return InvitationView.model_validate(self._request_json("POST", "/invitations", json={"name": name}))

    def describe_client(self, name: str, *, display_name: str = "", contact: str = "") -> None:
        """Set the name of an enrolled or invited client's organization, and whom to call there."""
        profile = {"display_name": display_name, "contact": contact}
        self._request("PUT", f"/clients/{quote(name, safe='')}/profile", json=profile)

    def invitations(self) -> list[InvitationView]:
        """List the open, used and expired invitations, newest first. Their `join` is empty."""
        return self._get_many(InvitationView, "/invitations")

    def withdraw_invitation(self, name: str) -> None:
        """Revoke the unused invitation for a client; its join string stops working."""
        self._request("DELETE", f"/invitations/{quote(name, safe='')}")

    def studies(self) -> list[StudyView]:
        """List the studies with their current dictionaries."""
        return self._get_many(StudyView, "/studies")

    def study(self, name: str) -> PublishedStudy:
        """Get a study, to see its sites and to run its analyses.

        Args:
            name: The name in the study's dictionary.

        Returns:
            The current dictionary and the releases, with methods such as `status`, `stats` and `fit`.

        Raises:
            NotFound: No study with this name is published.
        """
        return PublishedStudy.of(self, self._request_json("GET", f"/studies/{quote(name, safe='')}"))

    def publish_study(self, name: str, values: dict[str, Any]) -> PublishedStudy:
        """Publish a study's dictionary. `values` has the contents of `study.toml`.

        Whoever publishes a study first owns it. Others, except admins, get NotAllowed for a changed dictionary.
        """
        return PublishedStudy.of(self, self._request_json("PUT", f"/studies/{quote(name, safe='')}", json=values))

    def study_owner(self, name: str) -> str | None:
        """Return the name of a study's owner; None if it has none, so that every researcher may change it."""
        return self._request_json("GET", f"/studies/{quote(name, safe='')}/owner")["owner"]

    def plan_analysis(self, study: str, question: dict[str, Any]) -> dict[str, Any]:
        """Check a question, written as in `questions.toml`, and return the fields of its `murmur.study.Plan`."""
        return self._request_json("POST", f"/studies/{quote(study, safe='')}/plans", json=question)

    def release_study(self, name: str, sites: list[str]) -> StudyView:
        """Freeze the list of sites for a study's further runs."""
        return StudyView.model_validate(
            self._request_json("POST", f"/studies/{quote(name, safe='')}/releases", json=sites)
        )

    def users(self) -> list[UserView]:
        """List the accounts with their roles."""
        return self._get_many(UserView, "/users")

    def add_user(self, name: str, role: Role) -> str:
        """Add an account, and return an address for a single sign-in within three days."""
        account = self._request_json("POST", "/users", json={"name": name, "role": role})
        return f"{self.url}/login?link={account['link']}"

    def set_role(self, name: str, role: Role) -> None:
        """Change a user's role: viewer, researcher or admin."""
        self._request_json("PUT", f"/users/{quote(name, safe='')}/role", json={"role": role})

    def remove_user(self, name: str) -> None:
        """Remove an account."""
        self._request("DELETE", f"/users/{quote(name, safe='')}")

    def credentials(self) -> list[CredentialView]:
        """List your valid sessions and API tokens; for admins, those of all users."""
        return self._get_many(CredentialView, "/credentials")

    def make_token(self, name: str, *, role: Role = "viewer", days: float = 90) -> CredentialView:
        """Create an API token for your own account. Only this result contains the secret, in `token`.

        Args:
            name: The token's purpose.
            role: What the token may do.
            days: Its lifetime. It expires at the latest with the token that this client uses.
        """
        body = {"name": name, "role": role, "days": days}
        return CredentialView.model_validate(self._request_json("POST", "/tokens", json=body))

    def withdraw(self, credential: str) -> None:
        """Revoke a token or end a session, by its `CredentialView.id`."""
        self._request("DELETE", f"/credentials/{credential}")

    def audit(self, *, by: str = "", what: str = "", limit: int = 50) -> list[AuditView]:
        """List entries of the audit log, newest first.

        Args:
            by: The user who acted.
            what: Text in the action or its subject.
            limit: The maximum number of entries.
        """
        return self._get_many(AuditView, "/audit", params={"by": by, "what": what, "limit": limit})

    def audit_log(self) -> str:
        """Get the whole audit log as JSON Lines, which `murmur audit verify-log` checks offline."""
        return self._request("GET", "/audit/log").text

    def check_audit(self) -> LogReport:
        """Check that no entry of the audit log is missing or changed."""
        return LogReport.model_validate(self._request_json("GET", "/audit/check"))

    def budgets(self) -> list[RunBudget]:
        """List the privacy that each run has spent, and the forecast for its remaining rounds."""
        return self._get_many(RunBudget, "/privacy")

    def approve(self, client: str, fingerprint: str = "") -> None:
        """Let an enrolled client take part. Compare its key's fingerprint with the organization first.

        With the `fingerprint` that you have compared, any other key is refused.
        """
        self._request_json("POST", f"/clients/{client}/approve", params={"fingerprint": fingerprint})

    def suspend(self, client: str) -> None:
        """Keep a site out of all rounds until `reinstate`. Runs that need it wait."""
        self._request_json("POST", f"/clients/{client}/suspend")

    def reinstate(self, client: str) -> None:
        """Let a suspended site take part again."""
        self._request_json("POST", f"/clients/{client}/reinstate")

    def revoke(self, client: str) -> None:
        """Exclude a client permanently. To join again, it needs a new invitation and a new key."""
        self._request_json("POST", f"/clients/{client}/revoke")

    def versions(
        self, run: str | None = None, *, limit: int | None = None, n: int | None = None, sha256: str | None = None
    ) -> list[VersionView]:
        """List model versions, newest first.

        Args:
            run: Only versions of this run. Only then do they list their participants.
            limit: The maximum number of versions.
            n: Only the version of `run` with this number.
            sha256: Only the version whose hash starts with these digits.
        """
        filters = {"run": run, "limit": limit, "n": n, "sha256": sha256}
        params = {name: value for name, value in filters.items() if value is not None}
        return self._get_many(VersionView, "/models", params=params)

    def version(self, wanted: str) -> VersionView:
        """Find a version by its name, and return it with its contributors.

        Args:
            wanted: `RUN@N`, `RUN` (its newest version), `NAME@ALIAS`, `NAME@N` (if only one run with the name has it),
                `NAME` (the newest version of the newest run that has trained or finished), or the start of a SHA-256.
                While a run is being prepared, the call waits for its version 0.

        Raises:
            NotFound: There is no such version or alias.
            OperatorError: Several runs have a `NAME@N`, all runs with the `NAME` ended before they trained, or the
                `NAME` is that of a study's results for different questions.
        """
        return find_version(self, wanted)

    def aliases(self, model: str | None = None) -> list[AliasView]:
        """List the current version of each alias, of one model or of all."""
        return self._get_many(AliasView, "/aliases", params={"model": model} if model else {})

    def alias_history(self, model: str) -> list[AliasView]:
        """List all changes of a model's aliases, newest first."""
        return self._get_many(AliasView, f"/aliases/{model}")

    def promote(self, run: str, n: int, alias: str) -> AliasView:
        """Point an alias of the run's model to version `n`."""
        return AliasView.model_validate(
            self._request_json("POST", f"/runs/{run}/versions/{n}/promote", json={"alias": alias})
        )

    def rollback(self, model: str, alias: str, *, seen: int | None = None) -> AliasView:
        """Return an alias to its previous version.

        Args:
            model: The model's name.
            alias: For example, `production`.
            seen: `AliasView.n` of the state that you looked at.

        Raises:
            Conflict: If the alias has changed since `seen`.
        """
        body = {} if seen is None else {"seen": seen}
        return AliasView.model_validate(self._request_json("POST", f"/aliases/{model}/{alias}/rollback", json=body))

    def remove_alias(self, model: str, alias: str, *, seen: int | None = None) -> None:
        """Remove an alias; its history stays. `seen` is as for `rollback`."""
        self._request("DELETE", f"/aliases/{model}/{alias}", params={} if seen is None else {"seen": seen})

    def lineage(self, run: str, n: int) -> LineageView:
        """Get the origin of a version: parent, contributors, digests of recipe and code, epsilon."""
        return LineageView.model_validate(self._request_json("GET", f"/runs/{run}/versions/{n}/lineage"))

    def card(self, run: str, n: int, *, license: str = "") -> str:
        """Get a version's model card, as Markdown with a YAML header."""
        params = {"license": license} if license else {}
        return self._request("GET", f"/runs/{run}/versions/{n}/card", params=params).text

    def evaluate(self, model: str | Path, *, timeout_s: float | None = None, **options: Any) -> Evaluation:
        """Measure a model at the sites and wait for the result. The options are those of `start_evaluation`."""
        return self.evaluation(self.start_evaluation(model, **options), timeout_s=timeout_s)

    def start_evaluation(
        self,
        model: str | Path,
        *,
        against: str | Path = "",
        task: str = "",
        sites: Sequence[str] | None = None,
        external: Sequence[str] | None = None,
        alert_rates: Sequence[float] = (),
        specificities: Sequence[float] = (),
        any_code: bool = False,
    ) -> str:
        """Start to measure a model on the sites' test data, and return the run's id. No version is created.

        Args:
            model: A version such as "heart@production", or a safetensors file.
            against: Another one, for paired differences.
            task: The task, if `model` is a file and the sites have several.
            sites: The sites to pool; by default those that measured the version.
            external: The sites that only report by name; by default those of the run's `cohort.hold_out`.
            alert_rates: For a binary outcome, find a threshold at which at most this share of the examples raises an
                alert. Without these and `specificities`, the rates are 0.001, 0.01 and 0.05.
            specificities: Find a threshold with at least this specificity.
            any_code: Measure even if the sites' task has other code than trained the model. The result then says so.

        Raises:
            OperatorError: An alert rate or a specificity is not between 0 and 1.
        """
        for share in (*alert_rates, *specificities):
            if not 0 < share < 1:
                raise OperatorError(
                    f"an alert rate or a specificity must be between 0 and 1, not {share:g}: 5 % is 0.05"
                )

        body: dict[str, Any] = {"task": task, "sites": sites, "external": external}
        body |= {"alert_rates": [*alert_rates], "specificities": [*specificities], "any_code": any_code}
        body["model"], body["name"] = self._find_or_upload_model(model)
        body["against"], body["against_name"] = self._find_or_upload_model(against) if against else ("", "")

        return start_once(self._request, "/evaluations", json=body)

    def _find_or_upload_model(self, model: str | Path) -> tuple[str, str]:
        """Look up a version or upload a file, and return its SHA-256 and its name: `RUN@N`, or the file's."""
        path = Path(model)
        if not (isinstance(model, Path) or path.suffix == ".safetensors" or path.is_file()):
            version = self.version(model)
            return version.sha256, f"{version.run}@{version.n}"

        if not path.is_file():
            raise NotFound(f"there is no file {path}")
        from murmur.engine.model.initial_weights import as_model_file

        with tempfile.TemporaryDirectory() as folder:
            canonical_file = as_model_file(path, Path(folder, "model"))
            return send_model(self._request, canonical_file), path.name

    def evaluation(self, run: str, *, timeout_s: float | None = None, wait: bool = True) -> Evaluation:
        """Wait for an evaluation to end, and return its result. If it waits for a site, that is logged.

        Args:
            run: The id from `start_evaluation`.
            timeout_s: The longest wait, in seconds. By default, unlimited.
            wait: With False, return it at once in any state. Its sites are known from the start.

        Raises:
            OperatorError: The evaluation failed or was stopped.
            TimeoutError: It has not ended in time. It continues.
        """
        from murmur.web.run.attention import describe_failure, describe_run_state

        evaluation = Evaluation.model_validate(self._request_json("GET", f"/evaluations/{run}"))
        if not wait:
            return evaluation
        if evaluation.state == "running":
            for _ in watch_aloud(self, run, timeout_s=timeout_s):
                pass
            evaluation = self.evaluation(run, wait=False)

        if evaluation.state != "finished":
            view = self.run(run, rounds=0).run
            if site_failure := describe_failure(view):
                raise OperatorError(f"{run} failed. {site_failure}")
            raise OperatorError(f"{run} {describe_run_state(view)}")
        return evaluation

    def evaluations(self, sha256: str) -> list[Evaluation]:
        """List the evaluations of a model's file, newest first."""
        return self._get_many(Evaluation, "/evaluations", params={"sha256": sha256})

    def pull(self, sha256: str, path: Path) -> None:
        """Download a version to a file and check its hash."""
        self._download(f"/models/{sha256}", path, sha256)

    def events(self, after: int = 0, run: str | None = None) -> list[EventView]:
        """List the next events after the id `after`, oldest first, of one run or of all."""
        params = {"after": after} | ({"run": run} if run else {})
        return self._get_many(EventView, "/events", params=params)

    def history(self, run: str) -> Iterator[EventView]:
        """Yield the run's events up to now, oldest first."""
        after = 0
        while events := self.events(after, run):
            yield from events
            after = events[-1].id

    def watch(self, run: str, after: int = 0, *, timeout_s: float | None = None) -> Iterator[EventView]:
        """Yield a run's events as they happen, until it ends. Reconnects, and waits while the run is paused.

        Args:
            run: The run's id.
            after: Skip events up to this id.
            timeout_s: The longest wait, in seconds. By default, unlimited.

        Raises:
            TimeoutError: If the run has not ended in time. The run continues.
        """
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            used_access = self._access
            try:
                for event in self._stream(run, after, deadline):
                    if event is not None:  # None is a keep-alive message
                        after = event.id  # a new connection resumes here
                        yield event
                        if event.kind == "run" and event.data.get("state") in OVER:
                            return
                    if deadline is not None and time.monotonic() >= deadline:
                        break
            except httpx.TransportError, Unavailable:
                self._reload_access()  # the coordinator may have restarted, with a new address or token
            except NotAuthenticated:
                if not self._has_newer_access(used_access):
                    raise

            if deadline is not None and time.monotonic() >= deadline:
                raise TimeoutError(f"the run has not ended after {timeout_s:g} s and continues")
            time.sleep(AGAIN_S)
