"""The settings page: users and roles, one's own API tokens, sessions, password and second factor."""

from collections.abc import Callable, Iterator
from typing import Annotated, Any

from fastapi import Form
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from murmur.protocol.errors import MurmurError, NotAuthenticated
from murmur.protocol.views.account_names import OPERATOR
from murmur.protocol.views.accounts import SignInPolicy
from murmur.protocol.views.roles import ROLES, Account, Right, Role

from ..console import Console
from ..security import base_url, network_address, with_retry_after
from ..text.language import _, many
from ..text.reasons import translate_reason

TOKEN_DAYS = (7, 30, 90, 365)  # choices for a token's lifetime


class SettingsPage:
    """The routes of the settings. `html` renders a template for a request."""

    def __init__(self, console: Console, html: Callable[..., Response]) -> None:
        self._console = console
        self._html = html

    def routes(self) -> Iterator[tuple[str, Callable[..., Any], Right, str]]:
        """Yield each route's path, endpoint, required right and method."""
        yield "/settings", self.page, Right.READ, "GET"
        yield "/settings/password", self.password, Right.CREDENTIAL, "POST"
        yield "/settings/tokens", self.make_token, Right.CREDENTIAL, "POST"
        yield "/settings/tokens/withdraw", self.withdraw_tokens, Right.CREDENTIAL, "POST"
        yield "/settings/credentials/{credential}/withdraw", self.withdraw, Right.CREDENTIAL, "POST"
        yield "/settings/second-factor/remove", self.remove_second_factor, Right.CREDENTIAL, "POST"
        yield "/settings/policy", self.set_policy, Right.ADMINISTER, "POST"
        yield "/settings/users/{user}/link", self.new_link, Right.ADMINISTER, "POST"
        yield "/settings/users/{user}/reset", self.reset_second_factor, Right.ADMINISTER, "POST"
        yield "/settings/users", self.add_user, Right.ADMINISTER, "POST"
        yield "/settings/users/{user}/role", self.set_role, Right.ADMINISTER, "POST"
        yield "/settings/users/{user}/remove", self.remove_user, Right.ADMINISTER, "POST"

    def page(self, request: Request) -> Response:
        return self._render(request)

    def _render(self, request: Request, *, status: int = 200, **outcome: Any) -> Response:
        """Render the settings page. An admin sees the tokens and sessions of all accounts, others only their own.

        Args:
            request: The request of a signed-in account.
            status: The HTTP status.
            outcome: What the page reports about the last action. `made` is a new token and `welcome` a sign-in link,
                both shown only once. `wrong` has errors by form, and `done` is a confirmation. `changed` says that the
                password was changed, and comes with `own_tokens`, the number of API tokens that still work.
        """
        account: Account = request.state.account
        is_admin = account.may("ADMINISTER")
        credentials = self._console.credentials(None if is_admin else account.name)
        policy = self._console.sign_in_policy()
        no_outcome: dict[str, Any] = {"made": None, "welcome": None, "wrong": {}, "done": "", "changed": False}

        # A new token can't have more rights than its account, or live longer than the policy allows.
        token_roles = ROLES[: ROLES.index(account.role) + 1]
        token_days = sorted({min(days, policy.token_days or days) for days in TOKEN_DAYS})

        return self._html(
            request,
            "settings.html",
            status,
            users=self._console.users(),
            tokens=[credential for credential in credentials if credential.kind == "api"],
            sessions=[credential for credential in credentials if credential.kind == "session"],
            roles=ROLES,
            lesser=token_roles,
            days=token_days,
            policy=policy,
            # Whether local accounts may sign in with a password.
            passwords=self._console.sign_in_ways()[0],
            everybody=is_admin,
            # The operator runs commands on the coordinator's machine, and has no user account or password.
            operator=account.id == OPERATOR,
            **(no_outcome | outcome),
        )

    def make_token(
        self,
        request: Request,
        name: Annotated[str, Form(max_length=64)],
        role: Annotated[Role, Form()],
        days: Annotated[float, Form(ge=0.01, le=3650)],
    ) -> Response:
        """The page with the new token, which is not stored and can't be shown again."""
        account: Account = request.state.account
        new_token = self._console.make_token(account, label=name.strip(), days=days, role=role)
        return self._render(request, made=new_token)

    def withdraw_tokens(self, request: Request) -> Response:
        """Revoke all of one's own API tokens."""
        revoked_count = self._console.withdraw_tokens(request.state.account)
        return self._render(request, done=_("{tokens} revoked.", tokens=many(revoked_count, "API token")))

    def withdraw(self, request: Request, credential: str) -> Response:
        self._console.withdraw(credential, request.state.account.name)
        return RedirectResponse("/settings", 303)

    def password(
        self,
        request: Request,
        password: Annotated[str, Form(max_length=1000)],
        before: Annotated[str, Form(max_length=1000)] = "",  # the current password
    ) -> Response:
        account: Account = request.state.account
        try:
            # A change ends the account's other sessions, but its API tokens stay valid.
            self._console.set_password(account, password, before, network_address(request))
        except MurmurError as error:
            status = 400 if isinstance(error, NotAuthenticated) else error.status  # the session is still valid
            return with_retry_after(
                self._render(request, status=status, wrong={"password": translate_reason(error.detail)}), error
            )

        token_count = sum(credential.kind == "api" for credential in self._console.credentials(account.name))
        return self._render(request, changed=True, own_tokens=token_count)

    def add_user(
        self, request: Request, name: Annotated[str, Form(max_length=64)], role: Annotated[Role, Form()]
    ) -> Response:
        """The page with the new account's one-time link, which is not shown again."""
        try:
            name, token = self._console.add_user(name, role, request.state.account.name)
        except MurmurError as error:
            return self._render(request, status=error.status, wrong={"user": translate_reason(error.detail)})
        return self._render_with_link(request, name, token)

    def new_link(self, request: Request, user: str) -> Response:
        return self._render_with_link(request, user, self._console.new_link(user, request.state.account.name))

    def _render_with_link(self, request: Request, name: str, token: str) -> Response:
        return self._render(request, welcome={"name": name, "link": f"{base_url(request)}/login?link={token}"})

    def remove_second_factor(self, request: Request, code: Annotated[str, Form(max_length=64)]) -> Response:
        try:
            self._console.remove_second_factor(request.state.account, code, network_address(request))
        except MurmurError as error:
            return with_retry_after(
                self._render(request, status=error.status, wrong={"factor": translate_reason(error.detail)}), error
            )

        required = self._console.sign_in_policy().second_factor
        return RedirectResponse("/login/code?next=/settings" if required else "/settings", 303)

    def reset_second_factor(self, request: Request, user: str) -> Response:
        self._console.reset_second_factor(user, request.state.account.name)
        return RedirectResponse("/settings", 303)

    def set_policy(self, request: Request, policy: Annotated[SignInPolicy, Form()]) -> Response:
        try:
            self._console.set_sign_in_policy(policy, request.state.account)
        except MurmurError as error:
            return self._render(request, status=error.status, wrong={"policy": translate_reason(error.detail)})
        return self._render(request, done=_("The sign-in policy was saved."))

    def set_role(self, request: Request, user: str, role: Annotated[Role, Form()]) -> Response:
        self._console.set_role(user, role, request.state.account.name)
        return RedirectResponse("/settings", 303)

    def remove_user(self, request: Request, user: str) -> Response:
        self._console.remove_user(user, request.state.account.name)
        return RedirectResponse("/settings", 303)
