"""The Python client of a coordinator's HTTP API; also used by the commands."""

from __future__ import annotations

import json
import os
import secrets
import ssl
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar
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
    OperatorError,
    TooLarge,
    Unavailable,
    from_problem,
)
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
from murmur.protocol.views.run_lists import MOST, PAGE, RunPage, RunQuery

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
    from murmur.coordinator.settings import Settings

    folder = data or Settings.read().data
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


def _read_access(file: Path) -> Access:
    return Access(**json.loads(file.read_text()), file=file)


class Client:
    """A coordinator's HTTP API for Python. Methods raise the errors of `murmur.protocol.errors`."""

    _access = Access(url="", token="")

    def __init__(self, access: Access | None = None, *, answer_s: float | None = None) -> None:
        """access: `find_access()` by default. answer_s: timeout for responses; by default 30 s."""
        access = access or find_access()
        try:
            verify: Any = ssl.create_default_context(cafile=access.ca) if access.ca else True
        except OSError as error:  # an SSLError is one
            raise OperatorError(f"cannot read the certificates in {access.ca}: {error.strerror}") from None
        self.url = access.url
        reached = access.local or access.url
        self._access = access
        self._http = httpx.Client(
            base_url=reached,
            event_hooks={"request": [self._sign]},
            verify=verify,
            timeout=answer_s or TIMEOUT,
            **proxy_options(reached),
        )

    def close(self) -> None:
        self._http.close()

    def _sign(self, request: httpx.Request) -> None:
        """Add the token. Over this machine's own address, also the name that the certificate has."""
        request.headers["Authorization"] = f"Bearer {self._access.token}"
        if self._access.local:
            url = httpx.URL(self._access.url)
            request.headers["Host"] = url.netloc.decode()
            request.extensions = {**request.extensions, "sni_hostname": url.host}

    def _found_again(self) -> bool:
        """Read address and token again, which a restart of the coordinator on this machine changes; whether it did."""
        if self._access.file is None:
            return False
        try:
            found = _read_access(self._access.file)
        except (OSError, ValueError):  # it is being written
            return False
        changed, self._access = found != self._access, found
        self.url, self._http.base_url = found.url, found.local or found.url
        return changed

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _repr_html_(self) -> str:
        return overview(self.url, self.run_page(limit=20))

    def runs(self, **query: Any) -> list[RunView]:
        """All runs, newest first, or those that `query` finds: see `run_page`."""
        found: list[RunView] = []
        while True:
            page = self.run_page(**{"limit": MOST} | query)
            found += page.runs
            if not page.after or "limit" in query:
                return found
            query["after"] = page.after

    def run_page(self, **query: Any) -> RunPage:
        """Some runs, newest first.

        query: the fields of `murmur.protocol.views.run_lists.RunQuery`: search, name, state, task, sort, limit, and
        `after` with the cursor of the page before.
        """
        try:
            params = RunQuery(**query).model_dump(exclude_defaults=True) | {"limit": query.get("limit", PAGE)}
        except ValidationError as error:
            raise BadRequest(in_one_line(error.errors())) from None
        answer = self._answer("GET", "/runs", params=params)
        runs = [RunView.model_validate(row) for row in _json_of(answer)]
        cursors = {
            name: httpx.URL(answer.links[rel]["url"]).params[name]
            for name, rel in (("after", "next"), ("before", "prev"))
            if rel in answer.links
        }
        return RunPage(runs=tuple(runs), total=int(answer.headers.get("x-total-count", len(runs))), **cursors)

    def run(self, run: str, *, rounds: int | None = None, before: int | None = None) -> Run:
        """A run with its rounds and metrics.

        rounds: only this many newest rounds, or the last ones before round `before`; older versions then have only an
        outline of their metrics. Use it for frequent calls.
        """
        params = {name: n for name, n in (("rounds", rounds), ("before", before)) if n is not None}
        return Run.model_validate(self._json("GET", f"/runs/{run}", params=params))

    def estimate(self, recipe: Recipe, model: Path | None = None) -> RunEstimate:
        """Estimate a run without starting it: bytes per client, clients needed, epsilon.

        model: safetensors file of the first model, which is uploaded. Without it, the bytes are unknown.
        """
        wanted = {"recipe": recipe.model_dump(mode="json"), "model": model and send_model(self._answer, model)}
        return RunEstimate.model_validate(self._json("POST", "/runs/estimate", json=wanted))

    def start_run(self, recipe: Recipe, model: Path | None = None, *, code: str = "") -> str:
        """Upload the model that the run starts from, a canonical safetensors file, and start; returns the run's id.

        Without a model, one client creates it from its installed task and the recipe's seed.
        code: SHA-256 of the task's file that made the model, which its versions' lineage will name.
        If the recipe doesn't set a seed, the coordinator chooses a new one for a repeated masked run.
        """
        return self._start(recipe, model and send_model(self._answer, model), code)

    def clone_run(self, run: str, **changes: Any) -> str:
        """Start a run with the recipe and the first model of another; returns its id.

        changes: other settings; their keys have the form `train__lr`. A masked run gets a new seed if none is given.
        """
        before = self.run(run, rounds=0).run.recipe
        values = before.model_dump(mode="json", exclude={"seed"} if before.secure.on else set())
        recipe = parse_recipe(changed(values, changes), where=f"run {run}")
        first = next((v.sha256 for v in self.versions(run, n=0) if v.n == 0), None)
        return self._start(recipe, first)

    def _start(self, recipe: Recipe, sha256: str | None, code: str = "") -> str:
        # The coordinator chooses these: a new seed for a repeated run, and a Flower app's own settings.
        unset: dict[str, Any] = {"train": {"lr", "epochs", "batch_size"} - recipe.train.model_fields_set}
        unset |= {} if "seed" in recipe.model_fields_set else {"seed": True}
        wanted = {"recipe": recipe.model_dump(mode="json", exclude=unset), "model": sha256}
        key, params = secrets.token_hex(16), {"code": code} if code else {}
        try:
            return until_done(lambda: self._answer("PUT", f"/runs/{key}", json=wanted, params=params)).json()["id"]
        except MurmurError as error:
            if error.facts.get("gateway") not in UNKNOWN:
                raise
            return self._json("POST", "/runs", json=wanted, params=params)["id"]

    def stop_run(self, run: str) -> RunDetail:
        return RunDetail.model_validate(self._json("POST", f"/runs/{run}/stop"))

    def pause_run(self, run: str) -> RunDetail:
        """Pause a run. Clients may finish and upload their current work."""
        return RunDetail.model_validate(self._json("POST", f"/runs/{run}/pause"))

    def resume_run(self, run: str) -> RunDetail:
        return RunDetail.model_validate(self._json("POST", f"/runs/{run}/resume"))

    def prune_run(self, run: str, *, every: int = 10) -> tuple[int, int]:
        """Delete model files of a run; returns their number and bytes.

        The first, newest, best and aliased versions keep theirs, and every `every`th one (0: none of them).
        """
        found = self._json("POST", f"/runs/{run}/prune", json={"every": every})
        return found["versions"], found["bytes"]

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
    ) -> tuple[int, int]:
        """Prune versions once they are `days` old, like `prune_run`; returns number and bytes of the files now due.

        model: by default all that have no rule. dry_run: only count.
        """
        rule = {"model": model, "every": every, "days": days}
        found = self._json("PUT", "/retention", json=rule, params={"dry_run": dry_run})
        return found["versions"], found["bytes"]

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
        return self._many(ClientView, "/clients")

    def invite(self, name: str) -> InvitationView:
        """Create an invitation; its `join` is the join string. Replaces an unused one for the same name."""
        return InvitationView.model_validate(self._json("POST", "/invitations", json={"name": name}))

    def invitations(self) -> list[InvitationView]:
        """Invitations that are open, used or expired, newest first; `join` is empty."""
        return self._many(InvitationView, "/invitations")

    def withdraw_invitation(self, name: str) -> None:
        """Revoke the unused invitation for a client; its join string stops working."""
        self._answer("DELETE", f"/invitations/{quote(name, safe='')}")

    def studies(self) -> list[StudyView]:
        """The current dictionaries of studies."""
        return self._many(StudyView, "/studies")

    def study(self, name: str) -> StudyView:
        return StudyView.model_validate(self._json("GET", f"/studies/{quote(name, safe='')}"))

    def publish_study(self, name: str, values: dict[str, Any]) -> StudyView:
        """Publish a study's dictionary. values: of study.toml."""
        return StudyView.model_validate(self._json("PUT", f"/studies/{quote(name, safe='')}", json=values))

    def release_study(self, name: str, sites: list[str]) -> StudyView:
        """Freeze the list of sites for a study's further runs."""
        return StudyView.model_validate(self._json("POST", f"/studies/{quote(name, safe='')}/releases", json=sites))

    def users(self) -> list[UserView]:
        return self._many(UserView, "/users")

    def add_user(self, name: str, role: Role) -> str:
        """Add an account; returns an address for a single sign-in within three days."""
        made = self._json("POST", "/users", json={"name": name, "role": role})
        return f"{self.url}/login?link={made['link']}"

    def set_role(self, name: str, role: Role) -> None:
        self._json("PUT", f"/users/{quote(name, safe='')}/role", json={"role": role})

    def remove_user(self, name: str) -> None:
        self._answer("DELETE", f"/users/{quote(name, safe='')}")

    def credentials(self) -> list[CredentialView]:
        """Your valid sessions and API tokens; for admins, those of all users."""
        return self._many(CredentialView, "/credentials")

    def make_token(self, name: str, *, role: Role = "viewer", days: float = 90) -> CredentialView:
        """Create an API token for your own account; the result includes `token`. name: its purpose.

        It expires at the latest with the token that this client uses.
        """
        wanted = {"name": name, "role": role, "days": days}
        return CredentialView.model_validate(self._json("POST", "/tokens", json=wanted))

    def withdraw(self, credential: str) -> None:
        """Revoke a token or end a session, by its `CredentialView.id`."""
        self._answer("DELETE", f"/credentials/{credential}")

    def audit(self, *, by: str = "", what: str = "", limit: int = 50) -> list[AuditView]:
        """Entries of the audit log, newest first. what: text in the action or its subject."""
        return self._many(AuditView, "/audit", params={"by": by, "what": what, "limit": limit})

    def audit_log(self) -> str:
        """The whole audit log as JSON Lines, for `protocol.audit.verify_log`."""
        return self._answer("GET", "/audit/log").text

    def check_audit(self) -> LogReport:
        """Check that no entry of the audit log is missing or changed."""
        return LogReport.model_validate(self._json("GET", "/audit/check"))

    def budgets(self) -> list[RunBudget]:
        """The privacy that each run has spent, and the forecast for its remaining rounds."""
        return self._many(RunBudget, "/privacy")

    def approve(self, client: str) -> None:
        self._json("POST", f"/clients/{client}/approve")

    def revoke(self, client: str) -> None:
        self._json("POST", f"/clients/{client}/revoke")

    def versions(
        self, run: str | None = None, *, limit: int | None = None, n: int | None = None, sha256: str | None = None
    ) -> list[VersionView]:
        """Versions, newest first, at most `limit`. Participants are listed only for a single run.

        n, sha256: only the version of `run` with this number, or the one whose hash starts with these digits.
        """
        asked = {"run": run, "limit": limit, "n": n, "sha256": sha256}
        params = {name: value for name, value in asked.items() if value is not None}
        return self._many(VersionView, "/models", params=params)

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

        seen: `AliasView.n` of the state you looked at; raises Conflict if it has changed since.
        """
        wanted = {} if seen is None else {"seen": seen}
        return AliasView.model_validate(self._json("POST", f"/aliases/{model}/{alias}/rollback", json=wanted))

    def remove_alias(self, model: str, alias: str, *, seen: int | None = None) -> None:
        """Remove an alias; its history stays. seen: as for `rollback`."""
        self._answer("DELETE", f"/aliases/{model}/{alias}", params={} if seen is None else {"seen": seen})

    def lineage(self, run: str, n: int) -> LineageView:
        """Where a version comes from: parent, contributors, digests of recipe and code, epsilon."""
        return LineageView.model_validate(self._json("GET", f"/runs/{run}/versions/{n}/lineage"))

    def card(self, run: str, n: int, *, license: str = "") -> str:
        """A version's model card, Markdown with a YAML header."""
        params = {"license": license} if license else {}
        return self._answer("GET", f"/runs/{run}/versions/{n}/card", params=params).text

    def pull(self, sha256: str, path: Path) -> None:
        """Download a version to a file and check its hash."""
        import hashlib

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
        params = {"after": after} | ({"run": run} if run else {})
        return self._many(EventView, "/events", params=params)

    def history(self, run: str) -> Iterator[EventView]:
        """The run's events up to now, oldest first."""
        after = 0
        while found := self.events(after, run):
            yield from found
            after = found[-1].id

    def watch(self, run: str, after: int = 0, *, timeout_s: float | None = None) -> Iterator[EventView]:
        """Yield the run's events as they happen, until it ends. Lost connections are restored.

        Waits while the run is paused. Raises TimeoutError if it has not ended after `timeout_s` seconds.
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
                self._found_again()
            except NotAuthenticated:
                if not self._found_again():
                    raise
            if until is not None and time.monotonic() >= until:
                raise TimeoutError(f"the run has not ended after {timeout_s:g} s and continues")
            time.sleep(AGAIN_S)

    def _stream(self, run: str, after: int, until: float | None = None) -> Iterator[EventView | None]:
        """Events, and None for each keep-alive message; ends at `until` at the latest."""
        read = READ_S if until is None else max(0.01, min(READ_S, until - time.monotonic()))
        asked, timeout = {"run": run, "after": after}, httpx.Timeout(30, read=read)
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
            if response.status_code == 401 and self._found_again() and not hasattr(options.get("content"), "read"):
                response = self._http.request(method, f"/v1/admin{path}", **options)
        except httpx.TransportError as error:
            where = without_credentials(self.url)
            self._found_again()  # for the next try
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
    said = f"the answer {status} is not a coordinator's: check the address, and any proxy on the way"
    return kind(said, gateway=status)
