"""Signing in with a password, a one-time link or the provider, the second factor, and signing out."""

import secrets
from collections.abc import Callable, Iterator
from typing import Annotated, Any
from urllib.parse import quote, unquote

import segno
from fastapi import Form
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.errors import BadRequest, NotAuthenticated, TooManyTries, Unavailable

from ..console import Console
from ..security import SessionCookie, local_path_or_root, network_address, with_retry_after
from ..text.language import _
from ..text.reasons import translate_reason

CALLBACK = "/login/callback"
PROVIDER_SIGN_IN_S = 15 * 60  # the time that a person has to sign in at the provider
Next = Annotated[str, Form(max_length=2000)]


class SignInPage:
    """The routes for signing in and out. `html` renders a template for a request, and `cookie` holds the session.

    Throughout, `next` is the page to open after signing in.
    """

    def __init__(self, console: Console, html: Callable[..., Response], cookie: SessionCookie) -> None:
        self._console = console
        self._html = html
        self._cookie = cookie
        path = cookie.path.rstrip("/")
        self._state_cookie = SessionCookie(
            secure=cookie.secure, name="murmur-state", lifetime_s=PROVIDER_SIGN_IN_S, path=path
        )

    def routes(self) -> Iterator[tuple[str, Callable[..., Any], str]]:
        """Yield each route's path, endpoint and method. None of them needs a right."""
        yield "/login", self.page, "GET"
        yield "/login", self.login, "POST"
        yield "/login/provider", self.to_provider, "GET"  # not a form: its policy forbids redirects to other hosts
        yield CALLBACK, self.from_provider, "GET"
        yield "/login/code", self.code_page, "GET"
        yield "/login/code", self.enter_code, "POST"
        yield "/logout", self.logout, "POST"

    def page(self, request: Request, link: str = "", next: str = "/") -> Response:
        """The form; or for a one-time link, a button that signs in.

        Opening a link has no effect, because mail scanners and other sites may open it.
        """
        if not link:
            return self._render_form(request, next)

        link_account = self._console.link_account(link, network_address(request))
        if link_account is None:
            return self._render_bad_link(request)

        token = self._cookie.read(request)
        current_account = self._console.account(token) if token else None
        if current_account is not None and current_account.id == link_account.id:
            return RedirectResponse(local_path_or_root(next), 303)

        current_name = current_account.name if current_account else ""
        return self._render_form(request, next, whom=link_account.name, link=link, before=current_name)

    def login(
        self,
        request: Request,
        user: Annotated[str, Form(max_length=200)] = "",
        password: Annotated[str, Form(max_length=1000)] = "",
        link: Annotated[str, Form(max_length=200)] = "",
        next: Next = "/",
    ) -> Response:
        """Sign in with name and password, or with a one-time link; ends the browser's previous session."""
        if link:
            session_token = self._console.redeem(link, network_address(request))
            if session_token is None:
                return self._render_bad_link(request)
            return self._start_session(request, session_token, next)

        if not user or not password:
            raise BadRequest(_("Enter your name and password."))
        try:
            token = self._console.login(user, password, network_address(request))
        except (TooManyTries, Unavailable) as error:
            return with_retry_after(
                self._render_form(request, next, translate_reason(error.detail), error.status), error
            )
        if token is None:
            return self._render_form(request, next, _("Name or password is wrong."), status=401)

        return self._start_session(request, token, next)

    def to_provider(self, request: Request, next: str = "/") -> Response:
        secret = secrets.token_urlsafe(32)
        try:
            response = RedirectResponse(self._console.provider_address(secret), 303)
        except Unavailable as error:
            return self._render_form(request, next, translate_reason(error.detail), error.status)

        # a strict cookie would not come back with the provider's redirect
        self._state_cookie.put(response, f"{secret}.{quote(next, safe='')}", samesite="lax")
        return response

    def from_provider(self, request: Request) -> Response:
        """Continue with a page: after a redirect from another site, the browser would not send the strict cookie."""
        secret, _dot, next = unquote(self._state_cookie.read(request) or "").partition(".")
        try:
            token = self._console.provider_login(secret, request.query_params, network_address(request))
        except (NotAuthenticated, Unavailable) as error:
            return self._render_form(request, next, translate_reason(error.detail), error.status)

        response = self._html(request, "onward.html", target=self._page_after_sign_in(token, next))
        self._cookie.put(response, token)
        self._state_cookie.clear(response)
        return response

    def code_page(self, request: Request, next: str = "/") -> Response:
        """Ask for the second factor, or set it up."""
        return self._render_challenge(request, next)

    def enter_code(self, request: Request, code: Annotated[str, Form(max_length=64)], next: Next = "/") -> Response:
        try:
            token, recovery_codes = self._console.enter_code(
                self._cookie.read(request) or "", code, network_address(request)
            )
        except (BadRequest, TooManyTries, Unavailable) as error:
            return with_retry_after(
                self._render_challenge(request, next, translate_reason(error.detail), error.status), error
            )

        if recovery_codes:
            response = self._html(request, "second_factor.html", codes=recovery_codes, next=local_path_or_root(next))
        else:
            response = RedirectResponse(local_path_or_root(next), 303)
        self._cookie.put(response, token)
        return response

    def _render_challenge(self, request: Request, next: str, problem: str = "", status: int = 200) -> Response:
        """Render the page that asks for the second factor or sets it up. If neither is due, redirect to `next`."""
        challenge = self._console.challenge(self._cookie.read(request) or "")
        if challenge is None:
            return RedirectResponse(local_path_or_root(next), 303)

        qr = Markup(segno.make(challenge.uri).svg_inline(scale=4, light="#fff")) if challenge.uri else ""
        values = {"challenge": challenge, "qr": qr, "problem": problem, "codes": ()}
        return self._html(request, "second_factor.html", status, next=local_path_or_root(next), **values)

    def _render_form(
        self, request: Request, next: str, problem: str = "", status: int = 200, **link_values: str
    ) -> Response:
        """Render the sign-in page.

        For a one-time link, `link_values` has the `link`, the account that it signs in (`whom`), and the account that
        is signed in now (`before`).
        """
        passwords, provider = self._console.sign_in_ways()
        values = {"passwords": passwords, "provider": provider, "problem": problem, "whom": ""} | link_values
        return self._html(request, "login.html", status, next=local_path_or_root(next), **values)

    def _page_after_sign_in(self, token: str, next: str) -> str:
        """Return the page to open after a sign-in: `next`, or first the second factor if the session still needs it."""
        if self._console.account(token):
            return local_path_or_root(next)
        return f"/login/code?next={quote(next, safe='')}"

    def _start_session(self, request: Request, token: str, next: str) -> Response:
        """End the browser's previous session, give it the new session's token, and redirect it."""
        if previous_token := self._cookie.read(request):
            self._console.logout(previous_token)
        response = RedirectResponse(self._page_after_sign_in(token, next), 303)
        self._cookie.put(response, token)
        return response

    def _render_bad_link(self, request: Request) -> Response:
        return self._render_form(request, "/", _("This sign-in link was used or replaced, or has expired."), status=401)

    def logout(self, request: Request) -> Response:
        token = self._cookie.read(request)
        if token:
            self._console.logout(token)
        response = RedirectResponse("/login", 303)
        self._cookie.clear(response)
        return response
