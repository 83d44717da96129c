"""The pages' routes: addresses, permissions and forms."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Coroutine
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
from murmur.protocol.errors import BadRequest, Conflict, MurmurError, NotAuthenticated, NotFound
from murmur.protocol.joining import enroll_command
from murmur.protocol.mistakes import in_one_line
from murmur.protocol.recipe_sections import Name
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.studies import site_statuses
from murmur.protocol.system.client_folder import zipped_folder
from murmur.protocol.views.accounts import Profile
from murmur.protocol.views.roles import Account, Right
from murmur.protocol.views.run_lists import RunQuery
from murmur.protocol.views.task_files import differing_tasks

from ..console import Console
from ..rights import authorize
from ..security import MAX_FORM_BYTES, SESSION_S, SessionCookie, check_form, with_retry
from ..text.language import _, speaking, spoken
from ..text.language_button import address, choose, language_of
from ..text.reasons import told
from . import content, models, recipe_form, run_table, study_results
from .audit import AuditPage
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
MOST_ID = (1 << 63) - 1  # the range of SQL integers
Cursor = Annotated[str, Query(max_length=400)]
Search = Annotated[str, Query(max_length=64)]
PageNumber = Annotated[int, Query(ge=1, le=1 << 24)]
Text = Annotated[str, Form(max_length=2000)]
Line = Annotated[str, Form(max_length=200, pattern=r"^[^\x00-\x1f]*$")]
CLIENT_NAME: TypeAdapter[str] = TypeAdapter(Name)


def pages(console: Console, *, secure_cookies: bool, session_s: float = SESSION_S) -> APIRouter:
    """All pages for one console, to be included without a prefix; also mount `static_app()` at /static.

    secure_cookies: true with HTTPS; browsers then send the session only over HTTPS. session_s: lifetime of a session.
    """
    return Pages(console, secure_cookies=secure_cookies, session_s=session_s).router


class Pages:
    """The routes with their shared objects: the console, its renderer, the live streams and the cookie."""

    def __init__(
        self, console: Console, *, secure_cookies: bool, session_s: float = SESSION_S, prefix: str = ""
    ) -> None:
        """prefix: the path of the public URL."""
        self.console = console
        self.manual = ""  # its address
        self.renderer = Renderer(console, prefix)
        self.live = Live(console, self.renderer.fragments)
        self.listing = Listing(console, self._html, self._live_page)
        self.starting = Starting(console, self._html)
        self.studies = StudyPages(console, self._html, self._live_now)
        self.cookie = SessionCookie(secure=secure_cookies, lifetime_s=session_s, path=prefix)
        self.router = APIRouter(route_class=self._route_class(), include_in_schema=False)
        self._add_routes()

    def _add_routes(self) -> None:
        def add(path: str, endpoint: Callable[..., Any], right: Right | None, method: str = "GET") -> None:
            dependencies = [Depends(self.needs(right))] if right else []
            self.router.add_api_route(path, endpoint, methods=[method], dependencies=dependencies, response_model=None)

        viewer = Right.READ
        admin = Right.ADMINISTER
        starter = Right.START
        steerer = Right.STEER
        for path, endpoint, method in SignInPage(self.console, self._html, self.cookie).routes():
            add(path, endpoint, None, method)
        add("/language", self.choose_language, None, "POST")
        add("/", self.overview, viewer)
        add("/live", self.stream, None)
        add("/runs", self.listing.runs, viewer)
        add("/runs/compare", self.listing.comparison, viewer)
        add("/runs/new", self.starting.form, starter)
        add("/runs/new", self.starting.submit, starter, "POST")
        add("/runs/{id}", self.run, viewer)
        add("/runs/{id}/rounds", self.rounds, viewer)
        add("/runs/{id}/rounds/{n:int}", self.round, viewer)
        add("/runs/{id}/metrics.csv", self.metrics, viewer)
        add("/runs/{id}/manifests.jsonl", self.manifests, viewer)
        add("/runs/{id}/rounds/{n:int}/manifest.json", self.manifest, viewer)
        add("/runs/{id}/stop", self.stop, steerer, "POST")
        add("/runs/{id}/pause", self.pause, steerer, "POST")
        add("/runs/{id}/resume", self.resume, steerer, "POST")
        add("/runs/{id}/prune", self.prune, admin, "POST")
        add("/runs/{id}/delete", self.delete, admin, "POST")
        add("/clients", self.clients, viewer)
        add("/clients/{id}", self.client, viewer)
        add("/clients/{id}/approve", self.approve, admin, "POST")
        add("/clients/{id}/suspend", self.suspend, admin, "POST")
        add("/clients/{id}/reinstate", self.reinstate, admin, "POST")
        add("/clients/{id}/revoke", self.revoke, admin, "POST")
        add("/clients/{id}/describe", self.describe_client, admin, "POST")
        add("/runs/{id}/describe", self.describe_run, steerer, "POST")
        add("/runs/{id}/model", self.newest_model, viewer)
        add("/alerts/dismiss", self.dismiss_alerts, admin, "POST")
        add("/invitations", self.invite, admin, "POST")
        add("/invitations/{name}/withdraw", self.withdraw_invitation, admin, "POST")
        add("/runs/{id}/versions/{n:int}/evaluate", models.Registry(self.console, self._html).evaluate, starter, "POST")
        for path, endpoint, method in models.routes(self.console, self._html):
            add(path, endpoint, admin if method == "POST" else viewer, method)
        add("/privacy", self.privacy, viewer)
        settings = SettingsPage(self.console, self._html), NotificationsPage(self.console, self._html)
        for page in (AuditPage(self.console, self._live_now), *settings, self.studies):
            for path, endpoint, right, method in page.routes():
                add(path, endpoint, right, method)
        add("/models", self.models, viewer)
        add("/models/{sha256}.safetensors", self.download, viewer)

    # Authentication

    def signed_in(self, request: Request) -> Account:
        """The account of the request's session; raises NotAuthenticated."""
        token = self.cookie.read(request)
        account = self.console.account(token) if token else None
        if account is None:
            raise NotAuthenticated(_("Sign in to see this page."))
        request.state.account = account
        return account

    def needs(self, right: Right) -> Callable[[Request], Account]:
        """A route's dependency: the signed-in account, if it has the right."""

        def check(request: Request) -> Account:
            account = self.signed_in(request)
            authorize(self.console, account, right, request.path_params)
            return account

        check.right = right  # pyright: ignore[reportFunctionMemberAccess]
        return check

    def _route_class(self) -> type[APIRoute]:
        site = self

        class PageRoute(APIRoute):
            """Checks a form's origin before reading it, and responds to errors with a page."""

            def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
                handle = super().get_route_handler()

                async def answer(request: Request) -> Response:
                    with speaking(language_of(request)):
                        return await answer_in_words(request)

                async def answer_in_words(request: Request) -> Response:
                    try:
                        if request.method == "POST":
                            check_form(
                                request.headers, DICTIONARY_BYTES if request.url.path == "/studies" else MAX_FORM_BYTES
                            )
                        response = await handle(request)
                    except NotAuthenticated:
                        response = await run_in_threadpool(site._ask_to_sign_in, request)
                    except MurmurError as error:
                        response = await run_in_threadpool(site._problem, request, error)
                    except RequestValidationError as error:
                        said = BadRequest(in_one_line([e | {"loc": e["loc"][-1:]} for e in error.errors()]))
                        response = await run_in_threadpool(site._problem, request, said)
                    response.headers.setdefault("cache-control", "no-store")
                    return response

                return answer

        return PageRoute

    def _ask_to_sign_in(self, request: Request) -> Response:
        """Redirect to sign-in.

        A link on another site comes without the strict cookie, so first repeat the request from here.
        """
        target = address(request)
        if request.method != "GET":
            target = "/"
        elif request.headers.get("sec-fetch-site") == "cross-site":
            return self._html(request, "onward.html", target=target)
        return RedirectResponse("/login" + (f"?next={quote(target, safe='')}" if target != "/" else ""), 303)

    def _problem(self, request: Request, error: MurmurError) -> Response:
        return with_retry(self._html(request, "problem.html", error.status, error=error, title=_(error.title)), error)

    def unknown(self, request: Request) -> Response:
        """The page for an address that has none."""
        with speaking(language_of(request)):
            request.state.account = self.console.account(self.cookie.read(request) or "")
            return self._problem(request, NotFound(_("There is no page {path}.", path=request.url.path[:200])))

    def _html(self, request: Request, template: str, status: int = 200, **values: Any) -> HTMLResponse:
        account = getattr(request.state, "account", None)
        return HTMLResponse(
            self.renderer.page(
                template,
                account=account,
                manual=self.manual,
                path=request.url.path,
                again=address(request) if request.method == "GET" else "",
                now=self.console.now(),
                **values,
            ),
            status,
        )

    def _live_page(self, request: Request, name: str, template: str, board: Any, at: int, **values: Any) -> Response:
        run = values.get("run_id", "")
        live = f"/live?page={name}" + (f"&run={quote(run, safe='')}" if run else "")
        return self._html(request, template, b=board, live=live, at=at, **values)

    def _live_now(self, request: Request, name: str, template: str, about: str = "", **values: Any) -> Response:
        """A live page without a run, with its current content. about: the name of its study, if it has one."""
        at = self._at()
        return self._live_page(
            request, name, template, content.PAGES[name].read(self.console, about), at, run_id=about, **values
        )

    def _at(self) -> int:
        """The newest event, read before a page's content, so that later changes are sent again instead of missed."""
        last = self.console.recent_events(None, 1)
        return last[-1].id if last else 0

    def choose_language(
        self,
        language: Annotated[str, Form(max_length=20)],
        back: Annotated[str, Form(max_length=2000)] = "/",
    ) -> Response:
        return choose(language, back, secure=self.cookie.secure)

    # Pages

    def overview(self, request: Request) -> Response:
        return self._live_now(request, "overview", "overview.html")

    def run(
        self, request: Request, id: str, scale: Literal["linear", "log"] | None = None, details: bool = False
    ) -> Response:
        at = self._at()
        log = scale == "log"
        board = content.run(self.console, id, log_scale=log)
        if board.run.recipe.run_kind is RunKind.EVALUATION and not (details or scale):
            if board.run.state == "finished":
                return models.Registry(self.console, self._html).evaluation(request, id)
            return self._live_page(request, "run", "evaluation.html", board, at, run_id=id, shown=None)
        if study_results.is_study_run(board.run) and not (details or scale):
            answer = study_results.answer(self.console, board.run)
            return self._live_page(request, "run", "study_run.html", board, at, run_id=id, answer=answer)
        return self._live_page(request, "run-log" if log else "run", "run.html", board, at, run_id=id)

    def rounds(self, request: Request, id: str, page: PageNumber = 1) -> Response:
        current = self.console.run(id, rounds=0).current
        total = current.n if current else 0
        before = total - (page - 1) * content.PAGE_ROWS + 1
        detail = self.console.run(id, rounds=content.PAGE_ROWS if before > 1 else 0, before=before)
        return self._html(
            request,
            "rounds.html",
            run=detail.run,
            rows=detail.rounds[::-1],
            page=page,
            total=total,
            size=content.PAGE_ROWS,
        )

    def round(self, request: Request, id: str, n: int) -> Response:
        """One round with its timeline."""
        if not 0 < n <= MOST_ID:
            raise NotFound(_("Run {run} has no round {n}.", run=id, n=n))
        return self._html(request, "round.html", run=self.console.run(id, rounds=0).run, r=self.console.round(id, n))

    def metrics(self, request: Request, id: str) -> Response:
        """The run's metrics by version as CSV, one row per value."""
        text = io.StringIO()
        rows = csv.writer(text)
        rows.writerow(("version", "metric", "value", "count"))
        rows.writerows((m.version, m.name, repr(m.value), m.count) for m in self.console.metrics(id))
        return Response(text.getvalue(), media_type="text/csv", headers={"content-disposition": "attachment"})

    def manifests(self, id: str) -> Response:
        """The manifests of all committed rounds, one per line, for `murmur audit verify`."""
        headers = {"content-disposition": "attachment"}
        return StreamingResponse(self.console.manifest_lines(id), media_type="application/x-ndjson", headers=headers)

    def manifest(self, id: str, n: int) -> Response:
        """One round's manifest, byte for byte as its hash in the next one requires."""
        if n > MOST_ID:
            raise NotFound(_("Run {run} has no round {n}.", run=id, n=n))
        headers = {"content-disposition": "attachment"}
        return Response(self.console.manifest(id, n), media_type="application/json", headers=headers)

    def clients(self, request: Request) -> Response:
        at = self._at()
        board = content.clients(self.console, request.url.query)
        values: dict[str, Any] = {"run_id": board.address(), "invited": None, "problem": ""}
        return self._live_page(request, "clients", "clients.html", board, at, **values)

    def client(self, request: Request, id: str) -> Response:
        clients = self.console.clients()
        client = next((c for c in clients if c.id == id), None)
        if client is None:
            raise NotFound(_("There is no client {client}.", client=id))
        tables = [(study.name, site) for study in self.console.studies() for site in site_statuses([client], study)]
        return self._html(
            request,
            "client.html",
            client=client,
            tables=[(name, site, site.why(words=_)) for name, site in tables if name in client.info.get("studies", ())],
            history=self.console.client_history(id),
            differing=differing_tasks(clients),
        )

    def newest_model(self, id: str) -> Response:
        """The file of a run's newest version at the time of the request."""
        for v in self.console.versions(id, most=1):
            return FileResponse(self.console.version_file(v.sha256), filename=f"{v.run_name}-v{v.n}.safetensors")
        raise NotFound(_("No versions yet."))

    def models(self, request: Request, run: str = "", page: PageNumber = 1, name: Search = "") -> Response:
        at = self._at()
        board = content.models(self.console, run, page, name.strip())
        runs = self.console.run_page(RunQuery()).runs
        if run:
            runs = (*self.console.some_runs([run]), *(r for r in runs if r.id != run))
        values: dict[str, Any] = {"runs": runs, "run_id": run, "page": page, "size": content.PAGE_ROWS}
        values["search"] = name
        if page > 1 or name:  # only the first page of all models is live
            return self._html(request, "models.html", b=board, live="", at=at, **values)
        return self._live_page(request, "models", "models.html", board, at, **values)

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
        self.console.resume_run(id, request.state.account.name, rounds)
        return RedirectResponse(f"/runs/{quote(id, safe='')}", 303)

    def prune(self, request: Request, id: str) -> Response:
        self.console.prune_run(id, request.state.account.name, KEPT_EVERY)
        return RedirectResponse(f"/models?run={quote(id, safe='')}", 303)

    def delete(self, request: Request, id: str) -> Response:
        self.console.delete_run(id, request.state.account.name)
        return RedirectResponse("/runs", 303)

    def approve(self, request: Request, id: str) -> Response:
        self.console.approve(id, request.state.account.name)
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
        words = {"description": description.strip(), "tags": tags.replace(",", " ").split()}
        recipe, mistakes = recipe_form.checked({"name": "run", "task": "task", **words})
        if recipe is None:
            raise BadRequest("; ".join(map(str, mistakes)))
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
        invited = None
        problem = ""
        by = request.state.account.name
        message: dict[str, str] = {}
        study = any(study.name == task for study in self.console.studies())
        try:
            options = ("--study" if study else "--task", CLIENT_NAME.validate_python(task)) if task else ()
            invited = self.console.invite(CLIENT_NAME.validate_python(name), by)
            if display_name or contact:
                self.console.describe_client(name, Profile(display_name=display_name, contact=contact), by)
            message = {"command": enroll_command(invited.join, name, *options), "next": "map" if study else "check"}
            message["folder"] = b64(zipped_folder(invited, task if study else ""))
        except ValidationError:
            problem = _(
                "Use up to 64 lowercase letters, digits, dots, dashes and underscores, starting with a letter or digit."
            )
        except Conflict as error:
            problem = told(error.detail)
        return self._live_now(request, "clients", "clients.html", invited=invited, problem=problem, **message)

    def withdraw_invitation(self, request: Request, name: str) -> Response:
        self.console.withdraw_invitation(name, request.state.account.name)
        return RedirectResponse("/clients#invitations", 303)

    def privacy(self, request: Request, after: Cursor = "", before: Cursor = "", page: PageNumber = 1) -> Response:
        if after or before or page > 1:  # only the first page is live
            board = content.privacy(self.console, "", after=after, before=before, page=page)
            return self._html(request, "privacy.html", b=board)
        return self._live_now(request, "privacy", "privacy.html")

    # Live updates

    def stream(
        self,
        request: Request,
        page: str,
        run: str = "",
        after: Annotated[int, Query(ge=0, le=MOST_ID)] = 0,
        last_event_id: Annotated[str, Header()] = "",
    ) -> Response:
        try:
            self.signed_in(request)
        except NotAuthenticated:  # an EventSource can't read a status, so send a message
            return StreamingResponse(iter((SIGNED_OUT,)), media_type="text/event-stream")
        if page not in content.PAGES:
            raise NotFound(_("There is no live page {page}.", page=page))
        if content.PAGES[page].one_run or (run and page == "models"):
            self.console.run(run, rounds=0)
        elif page == "study":
            self.console.study(run)
        elif page == "runs":
            run = run_table.choice(run).address
        elif page == "clients":
            run = content.clients(self.console, run).address()
        else:
            run = ""
        start = min(int(last_event_id), MOST_ID) if last_event_id.isdecimal() and len(last_event_id) < 20 else after
        token = self.cookie.read(request) or ""
        return StreamingResponse(
            self.console.while_valid(token, self.live.stream(page, run, start, spoken()), SIGNED_OUT),
            media_type="text/event-stream",
            headers={"cache-control": "no-store", "x-accel-buffering": "no"},
        )
