"""The Python client of a coordinator's HTTP API; also used by the commands."""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
import ssl
import tempfile
import time
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote

import httpx
from pydantic import BaseModel, ValidationError

from murmur.model_upload import UNKNOWN, send_model, until_done
from murmur.notebook import Run, overview
from murmur.protocol.errors import (
    BadRequest,
    MurmurError,
    NotAllowed,
    NotAuthenticated,
    NotFound,
    OperatorError,
    TooLarge,
    Unavailable,
    from_problem,
)
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.joining import without_credentials
from murmur.protocol.mistakes import in_one_line
from murmur.protocol.recipe import Recipe, changed, parse_recipe
from murmur.protocol.studies import StudyView
from murmur.protocol.system import environment
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.proxies import proxy_options, tls_hint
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
from murmur.protocol.views.run_lists import MOST, PAGE, RunPage, RunQuery, State
from murmur.study import PublishedStudy

V = TypeVar("V", bound=BaseModel)
READ_S = 60.0
TIMEOUT = httpx.Timeout(30, read=READ_S)
AGAIN_S = 1.0  # before reconnecting to a lost event stream


@dataclass(frozen=True, kw_only=True, slots=True)
class Access:
    """Address and API token of a coordinator; `ca` is a PEM file to trust, empty for the system's own.

    local: where commands on the coordinator's machine reach it, whatever DNS says of `url`; empty for elsewhere.
    file: where all this was read from. Each start of the coordinator writes a new token there.
    """

    url: str
    token: str
    ca: str = ""
    local: str = ""
    file: Path | None = None


def find_access(data: Path | None = None) -> Access:
    """MURMUR_URL with MURMUR_TOKEN (and MURMUR_CA), or the coordinator whose data folder is on this machine.

    Raises OperatorError that says which of them to set.
    """
    url = os.environ.get("MURMUR_URL")
    if url and data is None:
        token = environment.variable("MURMUR_TOKEN")
        if not token:
            raise OperatorError(
                "MURMUR_URL is set, but MURMUR_TOKEN is not: create a token with `murmur coordinator token`"
            )
        return Access(url=url, token=token, ca=os.environ.get("MURMUR_CA", ""))
    if (folder := data) is None:
        from murmur.coordinator.settings import Settings

        folder = Settings.read().data
    try:
        return _read_access(folder / "operator.json")
    except FileNotFoundError:
        if (folder / "murmur.db").exists():
            raise OperatorError(
                f"the coordinator in {folder} has never been started: run `murmur coordinator serve`"
            ) from None
        raise OperatorError(
            f"there is no coordinator in {folder}: name its data folder with --data, or set MURMUR_URL and "
            "MURMUR_TOKEN for another machine"
        ) from None
    except PermissionError:
        raise OperatorError(
            f"no permission to read {folder}/operator.json: run this as the coordinator's user"
        ) from None


def _choose_access(where: str | Access | None, token: str | None, ca: str | Path | None) -> Access:
    if not isinstance(where, str):
        if token or ca:
            raise OperatorError("token and ca need the coordinator's address: Client(url, token)")
        return where or find_access()
    if not where.startswith(("https://", "http://")):
        raise OperatorError("a coordinator's address starts with https://, as in https://coordinator.example:8443")
    token = token or environment.variable("MURMUR_TOKEN")
    if not token:
        raise OperatorError(
            "an address needs a token: create one with `murmur coordinator token`, and pass it or set MURMUR_TOKEN"
        )
    return Access(url=where, token=token, ca=str(ca or os.environ.get("MURMUR_CA", "")))


def _read_access(file: Path) -> Access:
    return Access(**json.loads(file.read_text()), file=file)


class Pruned(NamedTuple):
    """Model files that were deleted, or are due to be: their number and their size."""

    versions: int
    bytes: int


class Client:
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

    _access = Access(url="", token="")

    def __init__(
        self,
        access: str | Access | None = None,
        token: str | None = None,
        *,
        url: str | None = None,
        ca: str | Path | None = None,
        answer_s: float | None = None,
    ) -> None:
        access = _choose_access(url or access, token, ca)
        try:
            verify: Any = ssl.create_default_context(cafile=access.ca) if access.ca else True
        except OSError as error:  # an SSLError is one
            raise OperatorError(f"cannot read the certificates in {access.ca}: {error.strerror}") from None
        self.url = access.url
        reached = access.local or access.url
        if reached.startswith("http://"):  # loading the system's certificates would take 50 ms
            verify = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._access = access
        self._http = httpx.Client(
            base_url=reached,
            event_hooks={"request": [self._sign]},
            verify=verify,
            timeout=answer_s or TIMEOUT,
            **proxy_options(reached),
        )

    def close(self) -> None:
        """Close the connections. A `with` block does this at its end."""
        self._http.close()

    def _sign(self, request: httpx.Request) -> None:
        """Add the token. Over this machine's own address, also the name that the certificate has."""
        request.headers["Authorization"] = f"Bearer {self._access.token}"
        if self._access.local:
            url = httpx.URL(self._access.url)
            request.headers["Host"] = url.netloc.decode()
            request.extensions = {**request.extensions, "sni_hostname": url.host}

    def _reload_access(self) -> bool:
        """Read address and token again, which a restart of the coordinator on this machine changes; whether it did."""
        if self._access.file is None:
            return False
        try:
            access = _read_access(self._access.file)
        except (OSError, ValueError):  # it is being written
            return False
        changed = access != self._access
        self._access = access
        self.url = access.url
        self._http.base_url = access.local or access.url
        return changed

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
        **query: Any,
    ) -> list[RunView]:
        """List runs, newest first.

        Args:
            search: Text in the name or the id.
            name: The exact name.
            state: One state, or `going` or `over` for several.
            task: The task's name.
            dp: Only runs with differential privacy.
            sort: `created`, `name`, `task`, `state`, `metric.NAME` or `best.NAME`. A minus sign reverses the order.
            after: Start after this cursor of a `RunPage`.
            before: End before this cursor.
            limit: The maximum number of runs, up to 500. By default, all.
            **query: Other keywords are ignored, with a warning.
        """
        query |= dict(search=search, name=name, state=state, task=task, dp=dp, sort=sort, before=before)
        runs: list[RunView] = []
        while True:
            page = self.run_page(**query, after=after, limit=MOST if limit is None else limit)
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
        **query: Any,
    ) -> RunPage:
        """Get one page of runs, with their total and the cursors of its neighbours. Arguments are as for `runs`."""
        if query:
            warnings.warn(f"runs have no filter {', '.join(query)}: it is ignored", stacklevel=2)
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
        answer = self._answer("GET", "/runs", params=filters.model_dump(exclude_defaults=True) | {"limit": limit})
        runs = [RunView.model_validate(row) for row in _json_of(answer)]
        cursors = {
            name: httpx.URL(answer.links[rel]["url"]).params[name]
            for name, rel in (("after", "next"), ("before", "prev"))
            if rel in answer.links
        }
        return RunPage(runs=tuple(runs), total=int(answer.headers.get("x-total-count", len(runs))), **cursors)

    def run(self, run: str, *, rounds: int | None = None, before: int | None = None) -> Run:
        """Get a run with its rounds and metrics.

        Args:
            run: The run's id.
            rounds: Only this many of the newest rounds; older versions then have only an outline of their metrics.
                Use it for frequent calls.
            before: Only rounds before this one.
        """
        params = {name: n for name, n in (("rounds", rounds), ("before", before)) if n is not None}
        return Run.model_validate(self._json("GET", f"/runs/{run}", params=params))

    def estimate(self, recipe: Recipe, model: Path | None = None) -> RunEstimate:
        """Estimate a run without starting it: bytes per client, clients needed, epsilon.

        Args:
            recipe: The run's settings.
            model: A safetensors file of the first model, which is uploaded. Without it, the bytes are unknown.
        """
        wanted = {"recipe": recipe.model_dump(mode="json"), "model": model and send_model(self._answer, model)}
        return RunEstimate.model_validate(self._json("POST", "/runs/estimate", json=wanted))

    def start_run(self, recipe: Recipe, model: Path | None = None, *, code: str = "") -> str:
        """Start a run and return its id.

        Args:
            recipe: The run's settings. If it sets no seed, a repeated masked run gets a new one.
            model: The first model, a canonical safetensors file. Without it, one client creates the model from its
                installed task and the recipe's seed.
            code: The SHA-256 of the task's file that made the model, for the lineage of its versions.
        """
        return self._start(recipe, model and send_model(self._answer, model), code)

    def clone_run(self, run: str, **changes: Any) -> str:
        """Start a run with the recipe and the first model of another, and return its id.

        Args:
            run: The other run's id.
            **changes: Recipe settings, with `__` for the dot: `rounds=50, train__lr=0.1`. A masked run gets a new seed
                unless you give one.
        """
        before = self.run(run, rounds=0).run
        values = before.recipe.model_dump(mode="json", exclude={"seed"} if before.recipe.secure.on else set())
        values |= before.model_dump(include={"description", "tags"})
        recipe = parse_recipe(changed(values, changes), where=f"run {run}")
        first = next((v.sha256 for v in self.versions(run, n=0) if v.n == 0), None)
        return self._start(recipe, first)

    def _start(self, recipe: Recipe, sha256: str | None, code: str = "") -> str:
        # The coordinator chooses these: a new seed for a repeated run, and a Flower app's own settings.
        unset: dict[str, Any] = {"train": {"lr", "epochs", "batch_size"} - recipe.train.model_fields_set}
        unset |= {} if "seed" in recipe.model_fields_set else {"seed": True}
        wanted = {"recipe": recipe.model_dump(mode="json", exclude=unset), "model": sha256}
        key = secrets.token_hex(16)
        params = {"code": code} if code else {}
        try:
            return until_done(lambda: self._answer("PUT", f"/runs/{key}", json=wanted, params=params)).json()["id"]
        except MurmurError as error:
            if error.facts.get("gateway") not in UNKNOWN:
                raise
            return self._json("POST", "/runs", json=wanted, params=params)["id"]

    def stop_run(self, run: str) -> RunDetail:
        """End a run. Its versions stay."""
        return RunDetail.model_validate(self._json("POST", f"/runs/{run}/stop"))

    def pause_run(self, run: str) -> RunDetail:
        """Pause a run. Clients may finish and upload their current work."""
        return RunDetail.model_validate(self._json("POST", f"/runs/{run}/pause"))

    def resume_run(self, run: str, *, rounds: int | None = None) -> RunDetail:
        """Continue a paused, failed or stopped run from its last version.

        Args:
            run: The run's id.
            rounds: A new, larger total of rounds, for a run that has ended. A finished run needs it.
        """
        query = "" if rounds is None else f"?rounds={rounds:d}"
        return RunDetail.model_validate(self._json("POST", f"/runs/{run}/resume{query}"))

    def prune_run(self, run: str, *, every: int = 10) -> Pruned:
        """Delete model files of a run. The first, newest, best and aliased versions keep theirs.

        Args:
            run: The run's id.
            every: Also keep the versions whose number is a multiple of this; 0 keeps none of them.
        """
        counts = self._json("POST", f"/runs/{run}/prune", json={"every": every})
        return Pruned(counts["versions"], counts["bytes"])

    def delete_run(self, run: str) -> None:
        """Delete an ended run with its model files. Its privacy budget and audit log stay."""
        self._answer("DELETE", f"/runs/{run}")

    def delete_version(self, run: str, n: int) -> None:
        """Delete the file of a version. Its metrics and lineage stay."""
        self._answer("DELETE", f"/runs/{run}/versions/{n}")

    def retention(self) -> list[Retention]:
        """The rules by which the coordinator deletes model files once an hour."""
        return self._many(Retention, "/retention")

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
        counts = self._json("PUT", "/retention", json=rule, params={"dry_run": dry_run})
        return Pruned(counts["versions"], counts["bytes"])

    def remove_retention(self, model: str | None = None) -> None:
        """Remove a model's rule, or the one for all models."""
        self._answer("DELETE", "/retention", params={"model": model} if model else {})

    def manifests(self, run: str) -> list[ManifestView]:
        """The manifests of a run's committed rounds, oldest first."""
        return self._many(ManifestView, f"/runs/{run}/manifests")

    def manifest(self, run: str, round: int) -> str:
        """One manifest, byte for byte as its hash in the next one requires."""
        return self._answer("GET", f"/runs/{run}/manifests/{round}").text

    def clients(self) -> list[ClientView]:
        """List the enrolled organizations, with their state and key fingerprint."""
        return self._many(ClientView, "/clients")

    def invite(self, name: str) -> InvitationView:
        """Create an invitation; its `join` is the join string. Replaces an unused one for the same name."""
        return InvitationView.model_validate(self._json("POST", "/invitations", json={"name": name}))

    def describe_client(self, name: str, *, display_name: str = "", contact: str = "") -> None:
        """Set the name of an enrolled or invited client's organization, and whom to call there."""
        profile = {"display_name": display_name, "contact": contact}
        self._answer("PUT", f"/clients/{quote(name, safe='')}/profile", json=profile)

    def invitations(self) -> list[InvitationView]:
        """Invitations that are open, used or expired, newest first; `join` is empty."""
        return self._many(InvitationView, "/invitations")

    def withdraw_invitation(self, name: str) -> None:
        """Revoke the unused invitation for a client; its join string stops working."""
        self._answer("DELETE", f"/invitations/{quote(name, safe='')}")

    def studies(self) -> list[StudyView]:
        """The current dictionaries of studies."""
        return self._many(StudyView, "/studies")

    def study(self, name: str) -> PublishedStudy:
        """Get a study, to see its sites and to run its analyses.

        Args:
            name: The name in the study's dictionary.

        Returns:
            The current dictionary and the releases, with methods such as `status`, `stats` and `fit`.

        Raises:
            NotFound: No study with this name is published.
        """
        return PublishedStudy.of(self, self._json("GET", f"/studies/{quote(name, safe='')}"))

    def publish_study(self, name: str, values: dict[str, Any]) -> PublishedStudy:
        """Publish a study's dictionary. `values` has the contents of `study.toml`."""
        return PublishedStudy.of(self, self._json("PUT", f"/studies/{quote(name, safe='')}", json=values))

    def plan_analysis(self, study: str, question: dict[str, Any]) -> dict[str, Any]:
        """Check a question, written as in `questions.toml`, and return the fields of its `murmur.study.Plan`."""
        return self._json("POST", f"/studies/{quote(study, safe='')}/plans", json=question)

    def release_study(self, name: str, sites: list[str]) -> StudyView:
        """Freeze the list of sites for a study's further runs."""
        return StudyView.model_validate(self._json("POST", f"/studies/{quote(name, safe='')}/releases", json=sites))

    def users(self) -> list[UserView]:
        """List the accounts with their roles."""
        return self._many(UserView, "/users")

    def add_user(self, name: str, role: Role) -> str:
        """Add an account; returns an address for a single sign-in within three days."""
        made = self._json("POST", "/users", json={"name": name, "role": role})
        return f"{self.url}/login?link={made['link']}"

    def set_role(self, name: str, role: Role) -> None:
        """Change a user's role: viewer, researcher or admin."""
        self._json("PUT", f"/users/{quote(name, safe='')}/role", json={"role": role})

    def remove_user(self, name: str) -> None:
        """Remove an account."""
        self._answer("DELETE", f"/users/{quote(name, safe='')}")

    def credentials(self) -> list[CredentialView]:
        """Your valid sessions and API tokens; for admins, those of all users."""
        return self._many(CredentialView, "/credentials")

    def make_token(self, name: str, *, role: Role = "viewer", days: float = 90) -> CredentialView:
        """Create an API token for your own account. Only this result contains the secret, in `token`.

        Args:
            name: The token's purpose.
            role: What the token may do.
            days: Its lifetime. It expires at the latest with the token that this client uses.
        """
        wanted = {"name": name, "role": role, "days": days}
        return CredentialView.model_validate(self._json("POST", "/tokens", json=wanted))

    def withdraw(self, credential: str) -> None:
        """Revoke a token or end a session, by its `CredentialView.id`."""
        self._answer("DELETE", f"/credentials/{credential}")

    def audit(self, *, by: str = "", what: str = "", limit: int = 50) -> list[AuditView]:
        """List entries of the audit log, newest first.

        Args:
            by: The user who acted.
            what: Text in the action or its subject.
            limit: The maximum number of entries.
        """
        return self._many(AuditView, "/audit", params={"by": by, "what": what, "limit": limit})

    def audit_log(self) -> str:
        """Get the whole audit log as JSON Lines, which `murmur audit verify-log` checks offline."""
        return self._answer("GET", "/audit/log").text

    def check_audit(self) -> LogReport:
        """Check that no entry of the audit log is missing or changed."""
        return LogReport.model_validate(self._json("GET", "/audit/check"))

    def budgets(self) -> list[RunBudget]:
        """The privacy that each run has spent, and the forecast for its remaining rounds."""
        return self._many(RunBudget, "/privacy")

    def approve(self, client: str) -> None:
        """Let an enrolled client take part. Compare its key fingerprint with the organization first."""
        self._json("POST", f"/clients/{client}/approve")

    def suspend(self, client: str) -> None:
        """Keep a client out of all rounds until `reinstate`. Runs that need it wait."""
        self._json("POST", f"/clients/{client}/suspend")

    def reinstate(self, client: str) -> None:
        """Let a suspended client take part again."""
        self._json("POST", f"/clients/{client}/reinstate")

    def revoke(self, client: str) -> None:
        """Exclude a client permanently. To join again, it needs a new invitation and a new key."""
        self._json("POST", f"/clients/{client}/revoke")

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
        asked = {"run": run, "limit": limit, "n": n, "sha256": sha256}
        params = {name: value for name, value in asked.items() if value is not None}
        return self._many(VersionView, "/models", params=params)

    def version(self, wanted: str) -> VersionView:
        """The version with this name, including its contributors.

        `RUN@N`, `RUN` (its newest version), `NAME@ALIAS`, `NAME@N` (if only one run with the name has it), `NAME` (the
        newest version of the newest run that has trained or finished), or the start of a SHA-256. Raises NotFound, and
        OperatorError if several runs have a NAME@N or all runs with the NAME ended before they trained.
        """
        name, _, which = wanted.partition("@")
        if which and not which.isdecimal():
            found = next((a for a in self.aliases(name) if a.alias == which), None)
            if found is None:
                raise NotFound(f"{name!r} has no alias {which!r}: see `murmur model history {name}`")
            name = found.version.run
            which = str(found.version.n)
        of_run = self.versions(name) or self._of_name(name, which)
        for version in of_run:
            if not which or str(version.n) == which:
                return version
        if not of_run and re.fullmatch("[0-9a-f]{8,64}", wanted):
            for version in self.versions(sha256=wanted):
                if version.sha256.startswith(wanted):
                    return next(v for v in self.versions(version.run, n=version.n) if v.n == version.n)
        raise NotFound(f"there is no version {wanted!r}: see `murmur model list`")

    def _of_name(self, name: str, which: str) -> list[VersionView]:
        """The versions of this name's newest run that has trained or finished, or of the one with version `which`."""
        runs = [r for r in self.runs(name=name) if r.name == name and r.has_model]
        ids = [r.id for r in runs if (int(which) <= r.version if which else r.version or r.state == "finished")]
        if not ids and not which:  # a model whose first run has only just started
            ids = [r.id for r in runs if not r.over]
        if runs and not ids and not which:
            raise OperatorError(
                f"no run of {name!r} has trained a model: for the untrained first one, use {runs[0].id}@0"
            )
        if which and len(ids) > 1:
            listed = ", ".join(f"{id}@{which}" for id in ids)
            raise OperatorError(f"several runs have the name {name!r}: choose one of {listed}")
        return self.versions(ids[0]) if ids else []

    def aliases(self, model: str | None = None) -> list[AliasView]:
        """The current version of each alias."""
        return self._many(AliasView, "/aliases", params={"model": model} if model else {})

    def alias_history(self, model: str) -> list[AliasView]:
        """All changes of a model's aliases, newest first."""
        return self._many(AliasView, f"/aliases/{model}")

    def promote(self, run: str, n: int, alias: str) -> AliasView:
        """Point an alias of the run's model to version `n`."""
        return AliasView.model_validate(self._json("POST", f"/runs/{run}/versions/{n}/promote", json={"alias": alias}))

    def rollback(self, model: str, alias: str, *, seen: int | None = None) -> AliasView:
        """Return an alias to its previous version.

        Args:
            model: The model's name.
            alias: For example, `production`.
            seen: `AliasView.n` of the state that you looked at.

        Raises:
            Conflict: If the alias has changed since `seen`.
        """
        wanted = {} if seen is None else {"seen": seen}
        return AliasView.model_validate(self._json("POST", f"/aliases/{model}/{alias}/rollback", json=wanted))

    def remove_alias(self, model: str, alias: str, *, seen: int | None = None) -> None:
        """Remove an alias; its history stays. `seen` is as for `rollback`."""
        self._answer("DELETE", f"/aliases/{model}/{alias}", params={} if seen is None else {"seen": seen})

    def lineage(self, run: str, n: int) -> LineageView:
        """Where a version comes from: parent, contributors, digests of recipe and code, epsilon."""
        return LineageView.model_validate(self._json("GET", f"/runs/{run}/versions/{n}/lineage"))

    def card(self, run: str, n: int, *, license: str = "") -> str:
        """A version's model card, Markdown with a YAML header."""
        params = {"license": license} if license else {}
        return self._answer("GET", f"/runs/{run}/versions/{n}/card", params=params).text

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
    ) -> str:
        """Start to measure a model on the sites' test data, and return the run's id. No version is created.

        Args:
            model: A version such as "heart@production", or a safetensors file.
            against: Another one, for paired differences.
            task: The task, if `model` is a file and the sites have several.
            sites: The sites to pool; by default those that measured the version.
            external: The sites that only report by name; by default those of the run's `cohort.hold_out`.
        """
        wanted: dict[str, Any] = {"task": task, "sites": sites, "external": external}
        wanted["model"], wanted["name"] = self._model_named(model)
        wanted["against"], wanted["against_name"] = self._model_named(against) if against else ("", "")
        key = secrets.token_hex(16)
        return until_done(lambda: self._answer("PUT", f"/evaluations/{key}", json=wanted)).json()["id"]

    def _model_named(self, model: str | Path) -> tuple[str, str]:
        """The SHA-256 and the name of a version, or of a file after its upload."""
        path = Path(model)
        if not (isinstance(model, Path) or path.suffix == ".safetensors" or path.is_file()):
            version = self.version(model)
            return version.sha256, f"{version.run}@{version.n}"
        if not path.is_file():
            raise NotFound(f"there is no file {path}")
        from murmur.clients.initial_weights import as_model_file

        with tempfile.TemporaryDirectory() as folder:
            return send_model(self._answer, as_model_file(path, Path(folder, "model"))), path.name

    def evaluation(self, run: str, *, timeout_s: float | None = None) -> Evaluation:
        """Wait for an evaluation to end. Raises OperatorError if it failed or was stopped, and TimeoutError."""
        from murmur.web.run.attention import failure, standing

        if self._json("GET", f"/evaluations/{run}")["state"] == "running":
            for _ in self.watch(run, timeout_s=timeout_s):
                pass
        if (result := Evaluation.model_validate(self._json("GET", f"/evaluations/{run}"))).state != "finished":
            view = self.run(run, rounds=0).run
            raise OperatorError(f"{run} failed. {failure(view)}" if failure(view) else f"{run} {standing(view)}")
        return result

    def evaluations(self, sha256: str) -> list[Evaluation]:
        """The evaluations of a model's file, newest first."""
        return self._many(Evaluation, "/evaluations", params={"sha256": sha256})

    def pull(self, sha256: str, path: Path) -> None:
        """Download a version to a file and check its hash."""
        digest = hashlib.sha256()
        with self._http.stream("GET", f"/v1/admin/models/{sha256}") as response:
            self._check(response)
            with whole_file(path) as file:
                for chunk in response.iter_raw(1 << 20):
                    digest.update(chunk)
                    file.write(chunk)
                if digest.hexdigest() != sha256:
                    raise Unavailable("the download is damaged: try again")

    def events(self, after: int = 0, run: str | None = None) -> list[EventView]:
        """List the next events after the id `after`, oldest first, of one run or of all."""
        params = {"after": after} | ({"run": run} if run else {})
        return self._many(EventView, "/events", params=params)

    def history(self, run: str) -> Iterator[EventView]:
        """The run's events up to now, oldest first."""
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
        until = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            try:
                for event in self._stream(run, after, until):
                    if event is not None:
                        after = event.id
                        yield event
                        if event.kind == "run" and event.data.get("state") in OVER:
                            return
                    if until is not None and time.monotonic() >= until:
                        break
            except (httpx.TransportError, Unavailable):
                self._reload_access()
            except NotAuthenticated:
                if not self._reload_access():
                    raise
            if until is not None and time.monotonic() >= until:
                raise TimeoutError(f"the run has not ended after {timeout_s:g} s and continues")
            time.sleep(AGAIN_S)

    def _stream(self, run: str, after: int, until: float | None = None) -> Iterator[EventView | None]:
        """Events, and None for each keep-alive message; ends at `until` at the latest."""
        read = READ_S if until is None else max(0.01, min(READ_S, until - time.monotonic()))
        asked = {"run": run, "after": after}
        timeout = httpx.Timeout(30, read=read)
        with self._http.stream("GET", "/v1/admin/events/stream", params=asked, timeout=timeout) as response:
            self._check(response)
            for line in response.iter_lines():
                yield EventView.model_validate_json(line[6:]) if line.startswith("data: ") else None

    def _many(self, kind: type[V], path: str, **options: Any) -> list[V]:
        return [kind.model_validate(row) for row in self._json("GET", path, **options)]

    def _json(self, method: str, path: str, **options: Any) -> Any:
        return _json_of(self._answer(method, path, **options))

    def _answer(self, method: str, path: str, **options: Any) -> httpx.Response:
        try:
            response = self._http.request(method, f"/v1/admin{path}", **options)
            if response.status_code == 401 and self._reload_access() and not hasattr(options.get("content"), "read"):
                response = self._http.request(method, f"/v1/admin{path}", **options)
        except httpx.TransportError as error:
            where = without_credentials(self.url)
            self._reload_access()  # for the next try
            raise Unavailable(f"the coordinator at {where} cannot be reached: {error}{tls_hint(error)}") from None
        self._check(response)
        return response

    @staticmethod
    def _check(response: httpx.Response) -> None:
        if response.is_success:
            return
        response.read()
        try:
            document = response.json()
        except ValueError:
            document = None
        if not isinstance(document, dict) or "code" not in document:
            raise _not_a_coordinators(response)
        error = from_problem(document)
        if isinstance(error, NotAuthenticated):
            raise NotAuthenticated(
                "the coordinator rejects this token: create another one with `murmur coordinator token`"
            )
        raise error


def _json_of(response: httpx.Response) -> Any:
    try:
        return response.json()
    except ValueError:
        raise _not_a_coordinators(response) from None


def _not_a_coordinators(response: httpx.Response) -> MurmurError:
    """The error for a proxy's response, without its text, which is a page for browsers."""
    status = response.status_code
    if status == 413:
        return TooLarge(
            "a proxy refuses an upload of this size (413): raise its limit, in nginx client_max_body_size, or run the "
            "command on the coordinator's machine",
            gateway=status,
        )
    kind = NotAllowed if 400 <= status < 500 else Unavailable
    message = f"the answer {status} is not a coordinator's: check the address, and any proxy on the way"
    return kind(message, gateway=status)
