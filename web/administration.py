"""The part of the console for accounts, credentials, the audit log and privacy budgets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from murmur.protocol.views import AssignmentView
from murmur.protocol.views.accounts import CredentialView, Profile, UserView
from murmur.protocol.views.audit import AuditView, LogReport
from murmur.protocol.views.budgets import BudgetPage, OwnerBudget
from murmur.protocol.views.notifications import NotificationView, Subscription
from murmur.protocol.views.roles import Account, Owner, Role
from murmur.protocol.views.run_lists import RunQuery


class Administration(Protocol):
    """Part of `Console`; the same rules apply."""

    def users(self) -> list[UserView]:
        """Every account, by name."""
        ...

    def add_user(self, name: str, role: Role, by: str) -> tuple[str, str]:
        """Add an account; returns its stored name, and the token of a link for a single sign-in.

        Raises BadRequest for an invalid or reserved name, and Conflict for an existing one.
        """
        ...

    def new_link(self, name: str, by: str) -> str:
        """The token of a sign-in link that replaces the account's earlier ones. Raises NotFound and Conflict."""
        ...

    def set_role(self, name: str, role: Role, by: str) -> None:
        """Change an account's role. Raises NotFound, and Conflict if no admin would be left."""
        ...

    def remove_user(self, name: str, by: str) -> None:
        """Remove an account with its credentials. Raises the same errors as `set_role`."""
        ...

    def set_password(self, account: Account, password: str, before: str, address: str) -> None:
        """Change one's own password; ends the account's other sessions and its one-time links. API tokens stay.

        Raises NotAuthenticated for a wrong `before`, TooManyTries after many of them, OperatorError for a short one.
        """
        ...

    def credentials(self, account: str | None = None) -> list[CredentialView]:
        """Valid sessions and API tokens of one account or of all, most recently used first."""
        ...

    def holder_of(self, credential: str) -> Owner:
        """The owner of a session or token. Raises NotFound."""
        ...

    def make_token(self, account: Account, *, label: str, days: float, role: Role) -> CredentialView:
        """Create an API token for one's own account; only this result has its `token`.

        It has at most the rights of `account`.
        """
        ...

    def withdraw(self, credential: str, by: str) -> None:
        """End a session, or revoke a token with those that it created. Raises NotFound."""
        ...

    def withdraw_tokens(self, account: Account) -> int:
        """Revoke all of one's own API tokens; returns their number."""
        ...

    def audit(self, *, by: str = "", what: str = "", skip: int = 0, limit: int = 50) -> tuple[list[AuditView], int]:
        """Entries of the audit log, newest first, and the number of matches. what: part of an action or its subject."""
        ...

    def audit_entries(self, *, by: str = "", what: str = "", after: int = 0) -> Iterator[AuditView]:
        """All matching entries, oldest first."""
        ...

    def check_audit(self) -> LogReport:
        """Check that every entry of the log is unchanged and follows from the previous one."""
        ...

    def describe_client(self, name: str, profile: Profile, by: str) -> None:
        """Replace the profile of an enrolled or invited client. Raises NotFound."""
        ...

    def describe_run(self, id: str, description: str, tags: Sequence[str], by: str) -> None:
        """Replace a run's description and tags. Raises NotFound."""
        ...

    def client_history(self, name: str) -> list[tuple[str, int, AssignmentView]]:
        """Run, round and outcome of a client's recent work and errors, newest first."""
        ...

    def dismiss_alerts(self, by: str) -> None:
        """Hide the alerts about past events, for all users."""
        ...

    def notifications(self) -> list[NotificationView]:
        """All subscriptions, including their secrets."""
        ...

    def subscribe(self, wanted: Subscription, by: str) -> None:
        """Add a subscription. It gets no earlier events."""
        ...

    def unsubscribe(self, id: str, by: str) -> None:
        """Raises NotFound."""
        ...

    def budgets(self, query: RunQuery) -> BudgetPage:
        """The spent and expected privacy cost of a page of runs, including deleted ones."""
        ...

    def owners(self) -> list[OwnerBudget]:
        """What all runs together have spent of each client's privacy, by name."""
        ...
