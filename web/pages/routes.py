"""The pages' routes: addresses, permissions and forms."""

import csv
import io
from collections.abc import Callable, Coroutine
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any, Literal
from urllib.parse import quote

from fastapi import APIRouter, Depends, Form, Header, Query
from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute
from pydantic import TypeAdapter, ValidationError
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, RedirectResponse, Response, StreamingResponse

from murmur.protocol.encoding import DIGEST, b64
from murmur.protocol.errors import BadRequest, Conflict, MurmurError, NotAuthenticated, NotFound, OperatorError
from murmur.protocol.joining import enroll_command
from murmur.protocol.mistakes import in_one_line
from murmur.protocol.recipes.base import Name
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.studies import site_statuses
from murmur.protocol.system.client_folder import zipped_folder
from murmur.protocol.system.commands import command_line
from murmur.protocol.views.accounts import Profile
from murmur.protocol.views.roles import Account, Right
from murmur.protocol.views.run_lists import RunQuery
from murmur.protocol.views.task_files import differing_tasks

from ..console import Console
from ..request_limits import MAX_BODY_BYTES
from ..rights import authorize, is_allowed
from ..security import MAX_FORM_BYTES, SESSION_S, SessionCookie, check_form, with_retry_after
from ..text.language import _, current_language, use_language
from ..text.language_button import address, choose, language_of
from ..text.reasons import translate_reason
from . import content, models, recipe_form, run_table, study_results
from .audit import AuditPage
from .downloads import download_version
from .live import Live
from .notifications import NotificationsPage
from .rendering import Renderer
from .runs import Listing
from .settings import SettingsPage
from .sign_in import SignInPage
from .start_run import Starting
from .studies import DICTIONARY_BYTES, StudyPages

KEPT_EVERY = 10  # of the versions whose files are deleted from the run page, every tenth stays
NO_STORE = {"cache-control": "no-store"}
SIGNED_OUT = b"event: signed-out\ndata: -\n\n"  # the last message of a live page's stream
MAX_ID = (1 << 63) - 1  # the range of SQL integers
Cursor = Annotated[str, Query(max_length=400)]
Search = Annotated[str, Query(max_length=64)]
EventId = Annotated[int, Query(ge=0, le=MAX_ID)]
PageNumber = Annotated[int, Query(ge=1, le=1 << 24)]
Text = Annotated[str, Form(max_length=2000)]
Line = Annotated[str, Form(max_length=200, pattern=r"^[^\x00-\x1f]*$")]
CLIENT_NAME: TypeAdapter[str] = TypeAdapter(Name)
_UPLOAD_BYTES = {"/studies": DICTIONARY_BYTES, "/runs/new": MAX_BODY_BYTES}  # these forms may have files


def pages(console: Console, *, secure_cookies: bool, session_s: float = SESSION_S) -> APIRouter:
    """Return a router with all pages for one console.

    Include it without a prefix, and also mount `static_app()` at /static.

    Args:
        console: The coordinator's service.
        secure_cookies: True with HTTPS. Browsers then send the session only over HTTPS.
        session_s: The lifetime of a session.
    """
    return Pages(console, secure_cookies=secure_cookies, session_s=session_s).router


class Pages:
    """The routes with their shared objects: the console, its renderer, the live streams and the cookie.

    Args:
        console: The coordinator's service.
        secure_cookies: True with HTTPS. Browsers then send the session only over HTTPS.
        session_s: The lifetime of a session.
        prefix: The path of the public URL.
    """

    def __init__(
        self, console: Console, *, secure_cookies: bool, session_s: float = SESSION_S, prefix: str = ""
    ) -> None:
        self.console = console
        self.manual = ""  # the address of the manual, which the coordinator sets
        self.renderer = Renderer(console, prefix)
        self.live = Live(console, self.renderer.fragments)
        self.listing = Listing(console, self._html, self._live_page)
        self.starting = Starting(console, self._html)
        self.studies = StudyPages(console, self._html, self._read_live_page)
        self.cookie = SessionCookie(secure=secure_cookies, lifetime_s=session_s, path=prefix)
        self.router = APIRouter(route_class=self._route_class(), include_in_schema=False)
        self._add_routes()

    def _add_routes(self) -> None:
        """Add every route to the router, with the right that it needs; None if it is open or checks the session itself.

        The first match wins, so a fixed path such as /runs/new must come before /runs/{id}.
        """

        def add(path: str, endpoint: Callable[..., Any], right: Right | None, method: str = "GET") -> None:
            dependencies = [Depends(self.needs(right))] if right else []
            self.router.add_api_route(path, endpoint, methods=[method], dependencies=dependencies, response_model=None)

        read = Right.READ
        administer = Right.ADMINISTER
        start = Right.START
        steer = Right.STEER

        for path, endpoint, method in SignInPage(self.console, self._html, self.cookie).routes():
            add(path, endpoint, right=None, method=method)
        add("/language", self.choose_language, right=None, method="POST")
        add("/", self.overview, read)
        add("/activity", self.activity, read)
        add("/live", self.stream, right=None)

        add("/runs", self.listing.runs, read)
        add("/runs/compare", self.listing.comparison, read)
        add("/runs/new", self.starting.form, start)
        add("/runs/new", self.starting.submit, start, "POST")
        add("/runs/{id}", self.run, read)
        add("/runs/{id}/sites", self.run_sites, read)
        add("/runs/{id}/events", self.run_events, read)
        add("/runs/{id}/recipe", self.run_recipe, read)
        add("/runs/{id}/rounds", self.rounds, read)
        add("/runs/{id}/rounds/{n:int}", self.round, read)
        add("/runs/{id}/metrics.csv", self.metrics, read)
        add("/runs/{id}/manifests.jsonl", self.manifests, read)
        add("/runs/{id}/rounds/{n:int}/manifest.json", self.manifest, read)
        add("/runs/{id}/stop", self.stop, steer, "POST")
        add("/runs/{id}/pause", self.pause, steer, "POST")
        add("/runs/{id}/resume", self.resume, steer, "POST")
        add("/runs/{id}/output", self.ask_for_output, steer, "POST")
        add("/runs/{id}/prune", self.prune, Right.DELETE, "POST")
        add("/runs/{id}/delete", self.delete, Right.DELETE, "POST")

        add("/clients", self.clients, read)
        add("/clients/{id}", self.client, read)
        add("/clients/{id}/approve", self.approve, administer, "POST")
        add("/clients/{id}/suspend", self.suspend, administer, "POST")
        add("/clients/{id}/reinstate", self.reinstate, administer, "POST")
        add("/clients/{id}/revoke", self.revoke, administer, "POST")
        add("/clients/{id}/describe", self.describe_client, administer, "POST")

        add("/runs/{id}/describe", self.describe_run, steer, "POST")
        add("/runs/{id}/model", self.newest_model, read)
        add("/alerts/dismiss", self.dismiss_alerts, administer, "POST")

        add("/invitations", self.clients, read)
        add("/invitations", self.invite, administer, "POST")
        add("/invitations/{name}/withdraw", self.withdraw_invitation, administer, "POST")

        registry = models.Registry(self.console, self._html)
        add("/runs/{id}/versions/{n:int}/evaluate", registry.evaluate, start, "POST")
        add("/runs/{id}/versions/{n:int}/delete", registry.delete, Right.DELETE, "POST")
        for path, endpoint, method in models.routes(self.console, self._html):
            add(path, endpoint, administer if method == "POST" else read, method)

        add("/privacy", self.privacy, read)
        settings_pages = (SettingsPage(self.console, self._html), NotificationsPage(self.console, self._html))
        for page in (AuditPage(self.console, self._read_live_page), *settings_pages, self.studies):
            for path, endpoint, right, method in page.routes():
                add(path, endpoint, right, method)

        add("/models", self.models, read)
        add("/models/versions", self.versions, read)
        add("/models/{sha256}.safetensors", self.download, read)

    # Authentication

    def signed_in(self, request: Request) -> Account:
        """Return the account of the request's session, and store it in `request.state.account`.

        Raises:
            NotAuthenticated: The request has no valid session.
        """
        token = self.cookie.read(request)
        account = self.console.account(token) if token else None
        if account is None:
            raise NotAuthenticated(_("Sign in to see this page."))
        request.state.account = account
        return account

    def needs(self, right: Right) -> Callable[[Request], Account]:
        """Return a dependency for a route that gives the signed-in account, and raises unless it has the right."""

        def check(request: Request) -> Account:
            account = self.signed_in(request)
            authorize(self.console, account, right, request.path_params)
            return account

        # The right stays readable on the dependency, so that the routes can be listed with their rights.
        check.right = right  # pyright: ignore[reportFunctionMemberAccess]
        return check

    def _route_class(self) -> type[APIRoute]:
        """Return the class of the pages' routes, which wraps every endpoint in what all pages need.

        It sets the viewer's language, checks a form's origin and size, answers errors with a page, and forbids caching
        unless the endpoint has decided otherwise.
        """
        site = self

        class PageRoute(APIRoute):
            """A route that checks a form's origin before reading it, and responds to errors with a page."""

            def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
                """Wrap FastAPI's handler, so that it runs in the viewer's language and errors become pages."""
                call_endpoint = super().get_route_handler()

                async def handle_in_language(request: Request) -> Response:
                    with use_language(language_of(request)):
                        return await handle_with_error_pages(request)

                async def handle_with_error_pages(request: Request) -> Response:
                    """Check a form, call the endpoint, and answer an error with the sign-in or an error page."""
                    try:
                        if request.method == "POST":
                            check_form(request.headers, _UPLOAD_BYTES.get(request.url.path, MAX_FORM_BYTES))
                        response = await call_endpoint(request)
                    except NotAuthenticated:
                        response = await run_in_threadpool(site._ask_to_sign_in, request)
                    except MurmurError as error:
                        response = await run_in_threadpool(site._render_problem, request, error)
                    except RequestValidationError as error:
                        # Name each field without the part of the request that it was in, such as "query".
                        field_errors = [details | {"loc": details["loc"][-1:]} for details in error.errors()]
                        bad_request = BadRequest(in_one_line(field_errors))
                        response = await run_in_threadpool(site._render_problem, request, bad_request)

                    response.headers.setdefault("cache-control", "no-store")
                    return response

                return handle_in_language

        return PageRoute

    def _ask_to_sign_in(self, request: Request) -> Response:
        """Redirect to the sign-in page, which returns to the requested page unless a form was sent.

        A link on another site comes without the strict cookie, so the browser first repeats that request from here.
        """
        target = address(request)
        if request.method != "GET":
            target = "/"
        elif request.headers.get("sec-fetch-site") == "cross-site":
            return self._html(request, "onward.html", target=target)

        query = f"?next={quote(target, safe='')}" if target != "/" else ""
        return RedirectResponse("/login" + query, 303)

    def _render_problem(self, request: Request, error: MurmurError) -> Response:
        if error.facts.get("deleted"):  # the logs and budgets still link to such a run
            return self._html(request, "deleted_run.html", HTTPStatus.GONE, run=request.path_params.get("id", ""))

        is_refused_form = request.method == "POST" and isinstance(error, Conflict | BadRequest | OperatorError)
        title = _("Nothing was changed") if is_refused_form else _(error.title)
        response = self._html(request, "problem.html", error.status, error=error, title=title)
        return with_retry_after(response, error)

    def unknown(self, request: Request) -> Response:
        """Return the 404 page for an address that no route matches."""
        with use_language(language_of(request)):
            request.state.account = self.console.account(self.cookie.read(request) or "")
            return self._render_problem(request, NotFound(_("There is no page {path}.", path=request.url.path[:200])))

    def _html(self, request: Request, template: str, status: int = 200, **values: Any) -> HTMLResponse:
        """Render a template as a response, with the values that every page needs in addition to `values`."""
        account = getattr(request.state, "account", None)
        html = self.renderer.page(
            template,
            account=account,
            manual=self.manual,
            path=request.url.path,
            again=address(request) if request.method == "GET" else "",  # where to return after a change of language
            now=self.console.now(),
            **values,
        )
        return HTMLResponse(html, status)

    def _live_page(
        self, request: Request, name: str, template: str, board: Any, event_id: int, *, subject: str = "", **values: Any
    ) -> Response:
        """Render a page that then follows the live stream.

        Args:
            request: The request to answer.
            name: The page's key in `content.PAGES`.
            template: The page's template.
            board: The content of the page's fragments.
            event_id: The newest event before the board was read. The stream continues after it.
            subject: What the page is about: a run's id, a study's name, a query string, or nothing.
            values: Further values for the template.
        """
        stream_url = f"/live?page={name}"
        if subject:
            stream_url += f"&run={quote(subject, safe='')}"
        return self._html(request, template, b=board, live=stream_url, at=event_id, **values)

    def _read_live_page(self, request: Request, name: str, template: str, subject: str = "", **values: Any) -> Response:
        """Read and render a live page. The arguments are those of `_live_page`."""
        event_id = self._newest_event_id()
        board = content.PAGES[name].read(self.console, subject)
        return self._live_page(request, name, template, board, event_id, subject=subject, **values)

    def _newest_event_id(self) -> int:
        """Return the id of the newest event, or 0 if there is none.

        Read it before a page's content, so that later changes are sent again instead of missed.
        """
        events = self.console.recent_events(run=None, limit=1)
        return events[-1].id if events else 0

    def choose_language(
        self,
        language: Annotated[str, Form(max_length=20)],
        back: Annotated[str, Form(max_length=2000)] = "/",
    ) -> Response:
        return choose(language, back, secure=self.cookie.secure)

    # Pages

    def overview(self, request: Request) -> Response:
        return self._read_live_page(request, "overview", "overview.html")

    def activity(self, request: Request, before: EventId = 0) -> Response:
        if before:  # only the first page is live
            return self._html(request, "activity.html", b=content.activity(self.console, "", before))
        return self._read_live_page(request, "activity", "activity.html")

    def run(
        self, request: Request, id: str, scale: Literal["linear", "log"] | None = None, details: bool = False
    ) -> Response:
        event_id = self._newest_event_id()
        log_scale = scale == "log"
        board = content.run(self.console, id, log_scale=log_scale)

        account = request.state.account
        site_errors = self.console.site_errors(id) if account.may("STEER", board.run.owner) else []
        live_page = partial(
            self._live_page, request, board=board, event_id=event_id, subject=id, site_errors=site_errors
        )

        # Evaluations and analyses have their own pages, unless the address asks for the details of their rounds.
        wants_details = details or scale
        if board.run.recipe.run_kind is RunKind.EVALUATION and not wants_details:
            if board.run.state == "finished":
                return models.Registry(self.console, self._html).evaluation(request, id)
            return live_page("run", "evaluation.html", results_html=None)
        if study_results.is_study_run(board.run) and not wants_details:
            answer = study_results.answer(self.console, board.run)
            return live_page("run", "study_run.html", answer=answer)

        page = "run-log" if log_scale else "run"  # the same live page with logarithmic axes
        return live_page(page, "run.html")

    def run_sites(self, request: Request, id: str) -> Response:
        may_ask = is_allowed(self.console, request.state.account, Right.STEER, id=id)
        outputs = self.console.script_outputs(id) if may_ask else []
        return self._read_live_page(request, "run-sites", "run_sites.html", id, outputs=outputs)

    def ask_for_output(self, request: Request, id: str, site: Text = "") -> Response:
        self.console.ask_for_output(id, site, request.state.account.name)
        return RedirectResponse(f"/runs/{quote(id, safe='')}/sites#h-output", 303)

    def rounds(self, request: Request, id: str, page: PageNumber = 1) -> Response:
        if page > 1:  # only the first page is live
            return self._html(request, "rounds.html", b=content.run_rounds(self.console, id, page))
        return self._read_live_page(request, "run-rounds", "rounds.html", id)

    def run_events(self, request: Request, id: str, before: EventId = 0) -> Response:
        if before:  # only the first page is live
            return self._html(request, "run_events.html", b=content.run_events(self.console, id, before))
        return self._read_live_page(request, "run-events", "run_events.html", id)

    def run_recipe(self, request: Request, id: str) -> Response:
        return self._recipe_page(request, id)

    def _recipe_page(self, request: Request, id: str, **outcome: Any) -> Response:
        """Render a run's recipe. After a refused form, `outcome` has the status, what was `entered`, and `wrong`."""
        values: dict[str, Any] = {
            "may_delete": is_allowed(self.console, request.state.account, Right.DELETE, id=id),
            "rollback_targets": self.console.rollback_targets(id),
            "aliases": [alias.alias for alias in self.console.aliases() if alias.version.run == id],
            "entered": {},
            "wrong": {},
        }
        return self._read_live_page(request, "run-recipe", "run_recipe.html", id, **values | outcome)

    def round(self, request: Request, id: str, n: int) -> Response:
        """One round with its timeline."""
        if not 0 < n <= MAX_ID:
            raise NotFound(_("Run {run} has no round {n}.", run=id, n=n))
        return self._html(request, "round.html", run=self.console.run(id, rounds=0).run, r=self.console.round(id, n))

    def metrics(self, request: Request, id: str) -> Response:
        """The run's metrics by version as CSV, one row per value."""
        text = io.StringIO()
        writer = csv.writer(text)
        writer.writerow(("version", "metric", "value", "count"))
        writer.writerows(
            (metric.version, metric.name, repr(metric.value), metric.count) for metric in self.console.metrics(id)
        )
        return Response(text.getvalue(), media_type="text/csv", headers={"content-disposition": "attachment"})

    def manifests(self, id: str) -> Response:
        """The manifests of all committed rounds, one per line, for `murmur audit verify`."""
        headers = {"content-disposition": "attachment"}
        return StreamingResponse(self.console.manifest_lines(id), media_type="application/x-ndjson", headers=headers)

    def manifest(self, id: str, n: int) -> Response:
        """One round's manifest, byte for byte as its hash in the next one requires."""
        if n > MAX_ID:
            raise NotFound(_("Run {run} has no round {n}.", run=id, n=n))
        headers = {"content-disposition": "attachment"}
        return Response(self.console.manifest(id, n), media_type="application/json", headers=headers)

    def clients(self, request: Request) -> Response:
        return self._clients_page(request)

    def _clients_page(self, request: Request, **outcome: Any) -> Response:
        """Render the list of sites, with the outcome of one of its forms."""
        event_id = self._newest_event_id()
        board = content.clients(self.console, request.url.query)
        values: dict[str, Any] = {"invited": None, "problem": "", "refusal": "", "entered": {}} | outcome
        return self._live_page(request, "clients", "clients.html", board, event_id, subject=board.address(), **values)

    def client(self, request: Request, id: str) -> Response:
        clients = self.console.clients()
        client = next((candidate for candidate in clients if candidate.id == id), None)
        if client is None:
            raise NotFound(_("There is no site {client}.", client=id))

        # The page shows the state of the client's table for each study that it takes part in.
        statuses = [
            (study.name, status) for study in self.console.studies() for status in site_statuses([client], study)
        ]
        client_studies = client.info.get("studies", ())
        tables = [(name, status, status.why(words=_)) for name, status in statuses if name in client_studies]
        return self._html(
            request,
            "client.html",
            client=client,
            tables=tables,
            history=self.console.client_history(id),
            # By client, the tasks whose file differs from the majority's.
            differing=differing_tasks(clients),
        )

    def newest_model(self, id: str) -> Response:
        """A run's model at the time of the request."""
        if not self.console.versions(id, most=1):
            raise NotFound(_("No versions yet."))
        (run,) = self.console.runs_by_ids([id])
        return download_version(self.console, self.console.lineage(id, run.result_version).version)

    def models(self, request: Request, run: str = "", page: PageNumber = 1, name: Search = "") -> Response:
        if run or page > 1:  # these addresses are those of lists of versions
            return self.versions(request, run, page)
        if name:  # only the page of all models is live
            return self._html(request, "models.html", b=content.models(self.console, name.strip()))
        return self._read_live_page(request, "models", "models.html")

    def versions(self, request: Request, run: str = "", page: PageNumber = 1) -> Response:
        newest_runs = self.console.run_page(RunQuery()).runs
        runs = [listed for listed in newest_runs if listed.recipe.run_kind.rules.produces_model]
        if run:  # list the selected run first, even if it is not among the newest
            other_runs = [other for other in runs if other.id != run]
            runs = [*self.console.runs_by_ids([run]), *other_runs]

        values: dict[str, Any] = {"runs": runs, "run_id": run, "page": page}
        if page > 1:  # only the first page is live
            return self._html(request, "versions.html", b=content.versions(self.console, run, page), **values)
        return self._read_live_page(request, "versions", "versions.html", run, **values)

    def download(self, sha256: str) -> Response:
        """The file of a version by its hash; links to it suggest a readable file name."""
        if not DIGEST.fullmatch(sha256):
            raise NotFound(_("A version's file is named by the 64 hex digits of its SHA-256."))
        headers = {"content-disposition": "attachment", "etag": f'"{sha256}"'}
        return FileResponse(self.console.version_file(sha256), media_type="application/octet-stream", headers=headers)

    # Actions

    def stop(self, request: Request, id: str) -> Response:
        self.console.stop_run(id, request.state.account.name)
        return RedirectResponse(f"/runs/{quote(id, safe='')}", 303)

    def pause(self, request: Request, id: str) -> Response:
        self.console.pause_run(id, request.state.account.name)
        return RedirectResponse(f"/runs/{quote(id, safe='')}", 303)

    def resume(self, request: Request, id: str, rounds: Annotated[int | None, Form(ge=1)] = None) -> Response:
        try:
            self.console.resume_run(id, request.state.account.name, rounds)
        except (Conflict, OperatorError) as error:
            if rounds is None:
                raise
            wrong = {"rounds": [translate_reason(error.detail)]}
            return self._recipe_page(request, id, status=error.status, entered={"rounds": rounds}, wrong=wrong)
        return RedirectResponse(f"/runs/{quote(id, safe='')}", 303)

    def prune(self, request: Request, id: str) -> Response:
        self.console.prune_run(id, request.state.account.name, KEPT_EVERY)
        return RedirectResponse(f"/models?run={quote(id, safe='')}", 303)

    def delete(self, request: Request, id: str, force: bool = False) -> Response:
        self.console.delete_run(id, request.state.account.name, force=force)
        return RedirectResponse("/runs?deleted", 303)

    def approve(self, request: Request, id: str, fingerprint: Annotated[str, Form(min_length=1)]) -> Response:
        try:
            self.console.approve(id, request.state.account.name, fingerprint)
        except Conflict as error:
            return self._clients_page(request, status=error.status, refusal=translate_reason(error.detail))
        return RedirectResponse("/clients", 303)

    def suspend(self, request: Request, id: str) -> Response:
        self.console.suspend(id, request.state.account.name)
        return RedirectResponse(f"/clients/{quote(id, safe='')}", 303)

    def reinstate(self, request: Request, id: str) -> Response:
        self.console.suspend(id, request.state.account.name, suspended=False)
        return RedirectResponse(f"/clients/{quote(id, safe='')}", 303)

    def revoke(self, request: Request, id: str) -> Response:
        self.console.revoke(id, request.state.account.name)
        return RedirectResponse("/clients", 303)

    def describe_client(self, request: Request, id: str, profile: Annotated[Profile, Form()]) -> Response:
        self.console.describe_client(id, profile, request.state.account.name)
        return RedirectResponse(f"/clients/{quote(id, safe='')}", 303)

    def describe_run(self, request: Request, id: str, description: Text = "", tags: Text = "") -> Response:
        # Validate both fields by the rules of a recipe, with placeholders for its required settings.
        fields = {"description": description.strip(), "tags": tags.replace(",", " ").split()}
        recipe, mistakes = recipe_form.validate_recipe({"name": "run", "task": "task", **fields})
        if recipe is None:
            entered = {"description": description, "tags": tags}
            return self._recipe_page(request, id, status=422, entered=entered, wrong=recipe_form.by_field(mistakes))

        self.console.describe_run(id, recipe.description, recipe.tags, request.state.account.name)
        return RedirectResponse(f"/runs/{quote(id, safe='')}", 303)

    def dismiss_alerts(self, request: Request) -> Response:
        self.console.dismiss_alerts(request.state.account.name)
        return RedirectResponse("/", 303)

    def invite(
        self,
        request: Request,
        name: Annotated[str, Form(max_length=64)],
        task: Annotated[str, Form(max_length=64)] = "",
        display_name: Line = "",
        contact: Line = "",
    ) -> Response:
        """The clients page with the new join string, which is not stored and can't be shown again."""
        admin_name = request.state.account.name
        is_study = any(study.name == task for study in self.console.studies())  # `task` may name either

        state = next((client.state for client in self.console.clients() if client.id == name), None)

        invited = None
        problem = ""
        instructions: dict[str, str] = {}  # for the invited site
        try:
            enroll_options: tuple[str, ...] = ()
            if state == "revoked":  # it keeps its folder, with its tasks and its record
                enroll_options = ("--new-key",)
            elif task:
                enroll_options = ("--study" if is_study else "--task", CLIENT_NAME.validate_python(task))

            invited = self.console.invite(CLIENT_NAME.validate_python(name), admin_name)
            if display_name or contact:
                self.console.describe_client(name, Profile(display_name=display_name, contact=contact), admin_name)

            instructions["command"] = enroll_command(invited.join, name, *enroll_options)
            # "next" is the `murmur client` command to run after enrolling. "folder" is a ZIP file with a Compose setup,
            # for a site that runs its agent in a container.
            instructions["next"] = "map" if is_study else "check"
            instructions["folder"] = b64(zipped_folder(invited, task if is_study else ""))
        except ValidationError:
            problem = _(
                "Use up to 64 lowercase letters, digits, dots, dashes and underscores, starting with a letter or digit."
            )
        except Conflict as error:
            problem = translate_reason(error.detail)
            if state and is_study:
                problem = _(
                    "{site} needs no invitation. To join the study, its staff run `{command}`, and restart the agent.",
                    site=name,
                    command=command_line("murmur", "client", "map", study=task, table="FILE"),
                )

        entered = {"name": name, "task": task, "display_name": display_name, "contact": contact} if problem else {}
        return self._clients_page(request, invited=invited, problem=problem, entered=entered, **instructions)

    def withdraw_invitation(self, request: Request, name: str) -> Response:
        self.console.withdraw_invitation(name, request.state.account.name)
        return RedirectResponse("/clients#invitations", 303)

    def privacy(self, request: Request, after: Cursor = "", before: Cursor = "", page: PageNumber = 1) -> Response:
        if after or before or page > 1:  # only the first page is live
            board = content.privacy(self.console, "", after=after, before=before, page=page)
            return self._html(request, "privacy.html", b=board)
        return self._read_live_page(request, "privacy", "privacy.html")

    # Live updates

    def stream(
        self,
        request: Request,
        page: str,
        run: str = "",
        after: EventId = 0,
        last_event_id: Annotated[str, Header()] = "",
    ) -> Response:
        # This is the stream of server-sent events that keeps an open page up to date. `run` is what the page is about:
        # a run's id, a study's name, a query string, or nothing. `after` is the newest event that the page reflects.
        try:
            self.signed_in(request)
        except NotAuthenticated:  # an EventSource can't read a status, so send a message
            return StreamingResponse(iter((SIGNED_OUT,)), media_type="text/event-stream")

        if page not in content.PAGES:
            raise NotFound(_("There is no live page {page}.", page=page))
        subject = self._stream_subject(page, run)

        # A browser that reconnects sends the id of the last message that it got.
        start_id = after
        if last_event_id.isdecimal() and len(last_event_id) < 20:
            start_id = min(int(last_event_id), MAX_ID)

        token = self.cookie.read(request) or ""
        messages = self.live.stream(page, subject, start_id, current_language())
        return StreamingResponse(
            self.console.while_valid(token, messages, SIGNED_OUT),  # the stream ends with the session
            media_type="text/event-stream",
            headers={"cache-control": "no-store", "x-accel-buffering": "no"},
        )

    def _stream_subject(self, page: str, subject: str) -> str:
        """Check what a live page is about, and return it in a normal form, so that equal pages share their renderings.

        Depending on the page, `subject` is a run's id, a study's name or a query string. Other pages have none.

        Raises:
            NotFound: There is no such run or study.
            BadRequest: The query string of the list of runs is invalid.
        """
        if content.PAGES[page].one_run or (subject and page == "versions"):
            self.console.run(subject, rounds=0)
            return subject
        if page == "study":
            self.console.study(subject)
            return subject
        if page == "runs":
            return run_table.choice(subject).address
        if page == "clients":
            return content.clients(self.console, subject).address()
        return ""
