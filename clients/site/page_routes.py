"""The routes of the site's own page as an ASGI application, served by `page_server`."""

import asyncio
import hashlib
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import quote

from anyio import from_thread
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import FormData
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Mount, Route

from murmur.protocol.errors import (
    BadRequest,
    Conflict,
    MurmurError,
    NotAuthenticated,
    NotFound,
    OperatorError,
    Unavailable,
)
from murmur.web.pages.rendering import environment, static_app
from murmur.web.request_limits import LimitedBodies
from murmur.web.security import MAX_FORM_BYTES, SESSION_S, OnlyHosts, SecurityHeaders, SessionCookie, check_form
from murmur.web.text.language import _, use_language
from murmur.web.text.language_button import address, choose, language_of

from ..agent.agent_state import AgentState
from ..offers.decisions import ReceivedOffer
from ..offers.run_folders import run_folder, runs_with_folders
from ..settings import load_settings
from . import page_content, page_errors, totals_question
from .code_page import review_of, status_of, suggested_arguments
from .comparison_job import STEPS, ComparisonJob, comparable_runs
from .page_content import Boards
from .page_links import is_link
from .partners import Partners, own_key
from .policy_form import policy_digest, save_policy, shown_fields
from .receipt import make_receipt

REFRESH_S = 0.5  # between two checks for changes on an open page
PING_S = 15.0  # between two pings that keep a stream of changes open
MAPPING_FIELDS = 50_000  # about ten for each of a study's columns, and four for each code
MAPPING_BYTES = 1 << 20
HERE = "the site's page"  # recorded as the origin of a stop
# The macros of site_parts.html that are updated live, on the first page and on a run's page.
PARTS = ("site_head", "site_notice", "site_sent", "site_runs", "site_budgets", "site_code")
RUN_PARTS = ("run_meta", "run_request", "run_facts", "run_asked", "run_sent")

Handler = Callable[[Request], Awaitable[Response]]


def site_app(site: AgentState, *, port: int, key: str, closing: Callable[[], bool] = lambda: False) -> Starlette:
    """Return the application that serves the site's own page.

    Args:
        site: The state of the agent.
        port: The page's port. Requests for other hosts than this port on this machine are refused.
        key: The key that signs the links for signing in (see `page_links`).
        closing: Returns whether open streams should end.
    """
    return _Site(site, port, key, closing).app


class _Site:
    """The routes of the site's own page, and the sessions of the browsers that are signed in."""

    def __init__(self, site: AgentState, port: int, key: str, closing: Callable[[], bool]) -> None:
        """Set up templates, sessions and routes. Only signing in, the language and static files need no session."""
        self._site = site
        self._key = key
        self._closing = closing
        self._boards = Boards(site)
        self._comparison = ComparisonJob(site)
        self._env = environment()
        template_globals: dict[str, Any] = self._env.globals  # Jinja's type annotation only lists its own entries
        template_globals["board"] = page_content
        template_globals["request_of"] = self._boards.request
        template_globals["status_of"] = status_of
        template_globals["comparison_steps"] = STEPS
        template_globals["totals_question"] = totals_question

        self._cookie = SessionCookie(secure=False, name=f"murmur-site-{port}")  # cookies are shared between ports
        self._session_expiry_by_token_hash: dict[str, float] = {}
        self._used_links: set[str] = set()

        send_error = self._handler(self.error, form_bytes=page_errors.FORM_BYTES)
        send_output = self._handler(self.output, form_bytes=page_errors.FORM_BYTES)
        routes = [
            Route("/login", self._handler(self.login, signed_in=False)),
            Route("/", self._handler(self.first)),
            Route("/sent", self._handler(self.sent)),
            Route("/results", self._handler(self.results), methods=["GET", "POST"]),
            Route("/comparison", self._handler(self.compare), methods=["POST"]),
            Route("/comparison/cancel", self._handler(self.cancel_comparison), methods=["POST"]),
            Route("/data", self._handler(self.data)),
            Route("/policy", self._handler(self.policy), methods=["GET", "POST"]),
            Route("/studies/{study}/accept/{sha256}", self._handler(self.accept), methods=["POST"]),
            Route("/runs/{run}/result", self._handler(self.result)),
            Route("/studies", self._handler(self.studies)),
            Route("/studies/{study}", self._handler(self.mapping, form_bytes=MAPPING_BYTES), methods=["GET", "POST"]),
            Route("/code", self._handler(self.code)),
            Route("/code/{sha256}", self._handler(self.offered_code), methods=["GET", "POST"]),
            Route("/receipt", self._handler(self.receipt)),
            Route("/runs/{run}", self._handler(self.run)),
            Route("/live", self._handler(self.live)),
            Route("/keys", self._handler(self.confirm_key), methods=["POST"]),
            Route("/totals", self._handler(self.answer_about_totals), methods=["POST"]),
            Route("/stop", self._handler(self.stop), methods=["POST"]),
            Route("/resume", self._handler(self.resume), methods=["POST"]),
            Route("/runs/{run}/errors/{assignment}", send_error, methods=["GET", "POST"]),
            Route("/runs/{run}/output", send_output, methods=["GET", "POST"]),
            Route("/runs/{run}/{decision}/{terms}", self._handler(self.decide), methods=["POST"]),
            Route("/logout", self._handler(self.logout), methods=["POST"]),
            Route("/language", self._handler(self.choose_language, signed_in=False), methods=["POST"]),
            Mount("/static", static_app()),
        ]
        hosts = (f"127.0.0.1:{port}", f"localhost:{port}")
        middleware = [Middleware(LimitedBodies), Middleware(SecurityHeaders), Middleware(OnlyHosts, hosts=hosts)]
        self.app = Starlette(routes=routes, middleware=middleware)

    def _handler(
        self, render: Callable[[Request], Response], *, signed_in: bool = True, form_bytes: int = MAX_FORM_BYTES
    ) -> Handler:
        """Wrap a page's function as a handler that runs it in a thread, in the browser's language.

        The handler first checks the session (unless `signed_in` is False), and a form's origin and size. It shows
        Murmur's errors as pages, and disables browser caching.
        """

        def check_and_render(request: Request) -> Response:
            try:
                if signed_in and not self._is_signed_in(self._cookie.read(request)):
                    raise NotAuthenticated(_("Run murmur client site for a link that opens this page."))
                if request.method == "POST":
                    check_form(request.headers, form_bytes)
                return render(request)
            except MurmurError as error:
                return self._html(request, "site_problem.html", error.status, error=error, title=_(error.title))

        async def handle(request: Request) -> Response:
            with use_language(language_of(request)):
                response = await run_in_threadpool(check_and_render, request)
            response.headers.setdefault("cache-control", "no-store")
            return response

        return handle

    def _html(self, request: Request, template: str, status: int = 200, **values: Any) -> HTMLResponse:
        """Render a template with these values, and with those that the frame of every page needs."""
        settings = self._site.settings
        # "again" is the address to return to after a change of language.
        values.setdefault("again", address(request) if request.method == "GET" else "")
        page = self._env.get_template(template).render(
            account=None,  # the frame is shared with the dashboard, which has accounts
            now=page_content.now(),
            path=request.url.path,
            name=settings.name,
            known=self._is_signed_in(self._cookie.read(request)),
            has_code=bool(settings.open_tasks or self._site.offers.all()),
            has_studies=bool(settings.studies),
            pictures=self._pictures(),  # of the tasks' data, from `murmur client check`
            **values,
        )
        return HTMLResponse(page, status)

    # Authentication

    def _is_signed_in(self, token: str | None) -> bool:
        return token is not None and self._session_expiry_by_token_hash.get(_digest(token), 0.0) > time.time()

    def login(self, request: Request) -> Response:
        """Exchange a signed link, which works only once, for a session cookie."""
        link = request.query_params.get("link", "")
        if not is_link(link, self._key, time.time()) or link in self._used_links:
            raise NotAuthenticated(_("This link was used or has expired. Run murmur client site for another one."))
        self._used_links.add(link)

        token = secrets.token_urlsafe(32)
        now = time.time()
        self._session_expiry_by_token_hash = {
            digest: expires_at for digest, expires_at in self._session_expiry_by_token_hash.items() if expires_at > now
        }
        self._session_expiry_by_token_hash[_digest(token)] = now + SESSION_S

        response = self._html(request, "onward.html", target="/", again="")
        self._cookie.put(response, token)
        return response

    def logout(self, request: Request) -> Response:
        self._session_expiry_by_token_hash.pop(_digest(self._cookie.read(request) or ""), None)
        response = RedirectResponse("/", 303)
        self._cookie.clear(response)
        return response

    def choose_language(self, request: Request) -> Response:
        form = from_thread.run(_read_form, request)
        return choose(str(form.get("language", "")), str(form.get("back", "/")), secure=False)

    # Pages

    def first(self, request: Request) -> Response:
        """Show the first page: the site's state, what is asked of it, what it has sent, and whether that paid off."""
        from murmur.web.run.alone import site_bars

        from .comparisons import kept_comparisons

        # A damaged file must not take away the page that can stop the site.
        newest_comparison = None
        problem = ""
        try:
            kept = kept_comparisons(self._site.settings)
            newest_comparison = max(kept, key=lambda stored: stored.created_at, default=None)
        except OperatorError as error:
            problem = error.detail

        return self._html(
            request,
            "site.html",
            b=self._boards.first(),
            site=self._site,
            offers=self._offers(),
            new_keys=self._site.journal.keys.unconfirmed(self._site.settings.policy),
            partners=Partners.of(self._site.settings),
            checks=self._site.studies.summaries(),
            pay_off=site_bars(newest_comparison) if newest_comparison else None,
            pay_off_problem=problem,
            comparable=comparable_runs(self._site.record, self._site.settings.open_tasks),
            comparison=self._comparison.status(),
            live="/live?page=site",
            at=0,
        )

    def run(self, request: Request) -> Response:
        run = request.path_params["run"]
        live_url = f"/live?run={quote(run, safe='')}"
        settings = self._site.settings
        folder = run_folder(settings, run) if run in runs_with_folders(settings) else None
        board = self._boards.run(run)
        values = {
            "b": board,
            "site": self._site,
            "folder": folder,
            "has_no_result": "no-result" in request.query_params,
        }
        return self._html(request, "site_run.html", 200, live=live_url, at=0, **values)

    def error(self, request: Request) -> Response:
        run, assignment = request.path_params["run"], request.path_params["assignment"]
        return self._review(request, page_errors.draft_of_error(self._site, run, assignment))

    def output(self, request: Request) -> Response:
        return self._review(request, page_errors.draft_of_output(self._site, request.path_params["run"]))

    def _review(self, request: Request, draft: page_errors.Draft) -> Response:
        """Show a text for review, or send the reviewed text to the coordinator."""
        render = partial(self._html, request, "site_error.html", about=draft.about, kind=draft.kind)
        if request.method != "POST":
            return render(text=draft.proposed_text(), problem=None)

        text = str(from_thread.run(_read_form, request).get("text", ""))
        try:
            page_errors.send_text(self._site, draft, text)
        except MurmurError as problem:
            return render(status=problem.status, text=text, problem=problem)
        return RedirectResponse(f"/runs/{quote(draft.about.run, safe='')}#h-sent", 303)

    def sent(self, request: Request) -> Response:
        """Show one page of the sent messages. An invalid page number shows the first."""
        page_text = request.query_params.get("page", "1")
        is_number = page_text.isdecimal() and 0 < len(page_text) < 7
        page = max(1, int(page_text)) if is_number else 1
        rows, total = self._boards.sent(page)
        values: dict[str, Any] = {
            "counted": self._boards.counted(),
            "traffic": self._boards.traffic(),
            "months": self._boards.months(),
            "titles": page_content.run_titles(self._site.record.runs()),
        }
        return self._html(request, "site_sent.html", rows=rows, total=total, page=page, **values)

    def results(self, request: Request) -> Response:
        """Show the site's own results next to the federation's, and its stored comparisons.

        A POST releases a model, so that its evaluations may name this site's metrics if `share_results` is "ask".
        """
        from murmur.web.paper.comparison import site_section
        from murmur.web.paper.report import section_html

        from .comparisons import kept_comparisons
        from .results import own_results

        record = self._site.record
        needs_release = self._site.settings.share_results == "ask"
        if request.method == "POST":
            form = from_thread.run(_read_form, request)
            model_sha256 = str(form.get("model", ""))[:64]
            record.release(model_sha256)
            return RedirectResponse("/results", 303)

        results = own_results(record, self._site.link, request.query_params.get("run", ""))
        values = {"results": results, "html": section_html, "asks": needs_release, "released": record.is_released}

        # Each comparison is between the federated model and one that the site trained alone. The status is read first,
        # so that the result of a finished one is on the page.
        status = self._comparison.status()
        kept = sorted(kept_comparisons(self._site.settings), key=lambda stored: stored.created_at, reverse=True)
        return self._html(
            request,
            "site_results.html",
            200,
            comparison=status,
            comparable=comparable_runs(record, self._site.settings.open_tasks),
            comparisons=[(site_section(stored), stored.model, stored.created_at) for stored in kept],
            live="/live?page=comparison" if status and status.state == "running" else "",
            at=0,
            **values,
        )

    def compare(self, request: Request) -> Response:
        """Start to compare a run's model with one trained alone, and show the progress."""
        form = from_thread.run(_read_form, request)
        self._comparison.start(str(form.get("run", ""))[:64])
        return RedirectResponse("/results", 303)

    def cancel_comparison(self, request: Request) -> Response:
        self._comparison.cancel()
        return RedirectResponse("/results", 303)

    def data(self, request: Request) -> Response:
        """Show the pictures that `murmur client check` has made, or send one task's picture as a file."""
        task = request.query_params.get("task")
        pictures = self._pictures()
        if task in pictures:
            return FileResponse(pictures[task])
        return self._html(request, "site_data.html")

    def _pictures(self) -> dict[str, Path]:
        files = sorted(self._site.settings.directory.glob("picture.*.png"))
        return {file.stem.removeprefix("picture."): file for file in files}

    def policy(self, request: Request) -> Response:
        """Show the form for the site's policy, or save it. An invalid form is shown again with its values and error."""
        submitted = dict[str, str]()
        problem = None
        if request.method == "POST":
            form = from_thread.run(_read_form, request)
            submitted = {name: str(value) for name, value in form.items()}
            try:
                save_policy(self._site, submitted)
                return RedirectResponse("/policy?saved", 303)
            except BadRequest as error:
                problem = error

        saved_settings = load_settings(self._site.settings.directory)
        saved = saved_settings.policy
        not_in_effect = [name for name, value in saved if value != getattr(self._site.settings.policy, name)]
        return self._html(
            request,
            "site_policy.html",
            problem.status if problem else 200,
            said=self._boards.policy(),  # the policy in effect, as sentences
            settings=self._site.settings,
            fields=shown_fields(saved_settings),
            digest=policy_digest(saved),
            given=submitted,
            saved="saved" in request.query_params,
            problem=problem,
            pending=not_in_effect,  # these wait for a restart of the agent
        )

    def result(self, request: Request) -> Response:
        """Fetch the result of a finished run that this site contributed to: a study's as a page, a model as a file.

        For a study, the query's "file" asks for the file instead, and "part" for one of the page's downloads.
        """
        run = request.path_params["run"]
        site = self._site
        assignment = self._boards.run(run)["about"]  # the run's newest; raises NotFound for an unknown run
        if site.link is None:
            raise Unavailable(_("Coordinator not reachable"))

        folder = TemporaryDirectory(dir=site.settings.workdir)
        with ExitStack() as stack:
            stack.callback(folder.cleanup)
            path = Path(folder.name) / "result.safetensors"
            try:
                site.link.pull(run, path)  # downloads it from the coordinator
            except NotFound:
                return RedirectResponse(f"/runs/{quote(run, safe='')}?no-result", 303)

            if assignment.task in site.settings.studies and "file" not in request.query_params:
                from murmur.web.pages.study_results import download, read_result_file, render_result

                outdated = site.link.run_results(run).outdated
                answer = render_result(read_result_file(path).model_copy(update={"outdated": outdated}))
                if part := request.query_params.get("part"):
                    return download(answer.files, part, run)
                return self._html(request, "site_result.html", run=run, answer=answer)

            # The folder must exist until the file has been sent.
            cleanup = BackgroundTask(stack.pop_all().close)
            return FileResponse(path, filename=f"{run}.safetensors", background=cleanup)

    def _offers(self) -> dict[str, Any]:
        """Return, by study, the coordinator's dictionary if this site has not accepted it yet, or else None."""
        from .study_reports import offer

        return {name: offer(name, path, self._site.link) for name, path in self._site.settings.studies.items()}

    def accept(self, request: Request) -> Response:
        """Accept a study's new dictionary, if it is still the one that the page showed."""
        from .study_reports import accept

        name = request.path_params["study"]
        offered = self._offers().get(name)
        if offered is None or offered.study.sha256 != request.path_params["sha256"]:
            raise Conflict(_("This dictionary is not on offer now. Open the studies again."))
        accept(self._site.settings.studies[name], offered.study)
        return RedirectResponse("/studies", 303)

    def studies(self, request: Request) -> Response:
        from .study_reports import reports

        study_reports = reports(self._site.settings.studies, self._site.studies)
        return self._html(request, "site_studies.html", reports=study_reports, offers=self._offers())

    def mapping(self, request: Request) -> Response:
        """Show the form that maps the site's table to a study's columns, or save it."""
        from .mapping_form import mapping_form, save_mapping
        from .study_reports import report

        name = request.path_params["study"]
        studies = self._site.studies
        path = self._site.settings.studies.get(name)
        if not path and name in load_settings(self._site.settings.directory).studies:
            raise NotFound(_("This study was added after the agent's start. Restart the agent."))
        if not path:
            raise NotFound(_("This site does not take part in this study."))

        if request.method == "POST":
            save_mapping(path, from_thread.run(_read_form, request, MAPPING_FIELDS))
            return RedirectResponse(f"/studies/{quote(name, safe='')}?saved", 303)
        return self._html(
            request,
            "site_mapping.html",
            form=mapping_form(path),
            report=report(name, path, studies),
            ready=studies.summaries()[name].ready,  # whether the table fits the study
            saved="saved" in request.query_params,
        )

    def code(self, request: Request) -> Response:
        problem = self._site.offer_watch.sandbox_problem
        return self._html(request, "site_code.html", received=self._site.offers.all(), sandbox_problem=problem)

    def offered_code(self, request: Request) -> Response:
        """Show an offer for review, or accept or deny the one with exactly this hash."""
        site = self._site
        received = site.offers.find(request.path_params["sha256"])
        if received is None:
            raise NotFound(_("This code was not offered to this site."))

        if request.method == "POST":
            form = from_thread.run(_read_form, request)
            if form.get("decision") == "accepted":
                open_args = [
                    name for name in suggested_arguments(site.offers, received) if name in form.getlist("open")
                ]
                site.offers.decide(received.sha256, "accepted", open_args=open_args)
            else:
                site.offers.decide(received.sha256, "denied")
            return RedirectResponse(f"/code/{received.sha256}", 303)
        return self._html(
            request,
            "site_offer.html",
            review=review_of(site.offers, site.settings, received, whole="whole" in request.query_params),
            sandbox_problem=site.offer_watch.sandbox_problem,
            live=f"/live?code={received.sha256}",
            at=0,
        )

    def receipt(self, request: Request) -> Response:
        month = request.query_params.get("month", "")
        site = self._site
        receipt = make_receipt(site.settings, site.identity, site.record, site.ledger, month)
        file_name = f"murmur-receipt-{site.settings.name}-{month or 'all'}.json"
        headers = {"content-disposition": f'attachment; filename="{file_name}"'}
        return Response(receipt, media_type="application/json", headers=headers)

    # Decisions

    def stop(self, request: Request) -> Response:
        self._site.switch.stop(HERE)
        return RedirectResponse("/", 303)

    def resume(self, request: Request) -> Response:
        self._site.switch.resume()
        return RedirectResponse("/", 303)

    def confirm_key(self, request: Request) -> Response:
        """Trust another site's new key, or all of them, if they are still those that the page showed."""
        form = from_thread.run(_read_form, request)
        keys = self._site.journal.keys
        if "code" in form:
            keys.confirm_all(str(form["code"]), own_key(self._site.settings))
        else:
            name = str(form.get("name", ""))[:64]
            keys.confirm(name, str(form.get("fingerprint", "")), self._site.settings.policy)
        return RedirectResponse("/", 303)

    def answer_about_totals(self, request: Request) -> Response:
        form = from_thread.run(_read_form, request)
        totals_question.save_answer(self._site.settings.directory, str(form.get("answer", "")))
        self._site.reload_settings()
        return RedirectResponse("/policy?saved", 303)

    def decide(self, request: Request) -> Response:
        """Approve or deny a run, for exactly the terms that the page showed."""
        run = request.path_params["run"]
        decision = request.path_params["decision"]
        if decision not in {"approve", "deny"}:
            raise NotFound(_("A run is approved or denied."))
        approved = decision == "approve"
        self._site.record.decide(run, "approved" if approved else "denied", request.path_params["terms"])
        return RedirectResponse(f"/runs/{quote(run, safe='')}", 303)

    # Live updates

    def live(self, request: Request) -> Response:
        token = self._cookie.read(request)
        run = request.query_params.get("run", "")
        if run:
            self._boards.run(run)  # refuse an unknown run before the stream starts

        language = language_of(request)
        if request.query_params.get("page") == "comparison":
            changes = self._changes(token, self._comparison.status, partial(self._comparison_parts, language))
        elif digits := request.query_params.get("code"):
            read_offer = partial(self._site.offers.named, self._site.offers.named(digits).sha256)
            changes = self._changes(token, read_offer, lambda: self._offer_parts(language, read_offer()))
        else:
            changes = self._changes(token, self._boards.version, partial(self._parts, language, run))
        return StreamingResponse(changes, media_type="text/event-stream")

    async def _changes(
        self, token: str | None, read_version: Callable[[], object], render: Callable[[], dict[str, str]]
    ) -> AsyncIterator[bytes]:
        """Yield server-sent events with the HTML of each part of a page whenever it changes.

        `render` returns the parts by name, and is called when the value of `read_version` changes. The stream ends with
        the session of `token`, or when the server closes.
        """
        sent_html = dict[str, str]()
        rendered_version = object()
        ping_at = time.monotonic() + PING_S
        yield b"retry: 2000\n\n"
        while not self._closing():
            if not self._is_signed_in(token):
                yield b"event: signed-out\ndata: -\n\n"
                return

            version = await run_in_threadpool(read_version)
            if version != rendered_version:
                rendered_version = version
                parts = await run_in_threadpool(render)
                for name, html in parts.items():
                    if sent_html.get(name) != html:
                        sent_html[name] = html
                        lines = html.splitlines() or [""]  # browsers ignore an event without a line of data
                        data_lines = "".join(f"data: {line}\n" for line in lines)
                        yield f"event: {name}\n{data_lines}\n".encode()

            if time.monotonic() >= ping_at:
                ping_at = time.monotonic() + PING_S
                yield b": ping\n\n"
            await asyncio.sleep(REFRESH_S)

    def _parts(self, language: str, run: str = "") -> dict[str, str]:
        """Render the live parts of a run's page, or of the first page, by the names of their macros."""
        macros = self._env.get_template("site_parts.html").module
        with use_language(language):
            board = self._boards.run(run) if run else self._boards.first()
            names = RUN_PARTS if run else PARTS
            return {name: str(getattr(macros, name)(board, self._site)) for name in names}

    def _offer_parts(self, language: str, offer: ReceivedOffer) -> dict[str, str]:
        macros: Any = self._env.get_template("site_parts.html").module
        with use_language(language):
            status = macros.offer_status(offer, status_of(offer))
            return {"offer_status": str(status), "offer_trial": str(macros.offer_trial(offer))}

    def _comparison_parts(self, language: str) -> dict[str, str]:
        macros: Any = self._env.get_template("site_parts.html").module
        with use_language(language):
            return {"comparison_progress": str(macros.comparison_progress(self._comparison.status()))}


async def _read_form(request: Request, fields: int = 1000) -> FormData:
    return await request.form(max_fields=fields)


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
