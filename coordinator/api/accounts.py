"""Users, sessions and API tokens, the audit log and privacy budgets, under `/v1/admin`."""

from typing import Annotated

from fastapi import APIRouter, Depends, Query
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, ConfigDict, Field

from murmur.protocol.errors import NotAllowed
from murmur.protocol.views.accounts import CredentialView, UserView
from murmur.protocol.views.audit import AuditView, LogReport
from murmur.protocol.views.roles import Role

from .http import Admin, Caller, Holder, WithParts, account_of_api_token

router = APIRouter(prefix="/v1/admin", dependencies=[Depends(account_of_api_token)])
Count = Annotated[int, Query(ge=0, lt=1 << 63)]
SearchText = Annotated[str, Query(max_length=64)]
Label = Annotated[str, Field(max_length=64)]


class NewUser(BaseModel):
    """name: up to 64 printable characters without slashes; names with a meaning in the audit log are refused."""

    model_config = ConfigDict(extra="forbid")
    name: str
    role: Role


class Welcome(BaseModel):
    """`link`: the token after /login?link= for a single sign-in within three days."""

    name: str
    role: Role
    link: str


class NewRole(BaseModel):
    model_config = ConfigDict(extra="forbid")
    role: Role


class NewToken(BaseModel):
    """role: the token's rights, at most those of its creator."""

    model_config = ConfigDict(extra="forbid")
    name: Label
    days: float = Field(default=90, ge=0.01, le=3650)
    role: Role = "viewer"


@router.get("/users")
def users(p: WithParts) -> list[UserView]:
    return p.service.users()


@router.post("/users", status_code=201)
def add_user(wanted: NewUser, who: Admin, p: WithParts) -> Welcome:
    """Add an account. The link in the response signs it in once; then it may set a password."""
    name, link = p.service.add_user(wanted.name, wanted.role, who.name)
    return Welcome(name=name, role=wanted.role, link=link)


@router.put("/users/{user}/role")
def set_role(user: str, wanted: NewRole, who: Admin, p: WithParts) -> NewRole:
    p.service.set_role(user, wanted.role, who.name)
    return wanted


@router.delete("/users/{user}", status_code=204)
def remove_user(user: str, who: Admin, p: WithParts) -> None:
    """Remove an account with its sessions and tokens. Its entries in the audit log remain."""
    p.service.remove_user(user, who.name)


@router.get("/credentials")
def credentials(p: WithParts, who: Caller) -> list[CredentialView]:
    """The token of the request and those that it created; for an admin, all sessions and API tokens."""
    return p.service.credentials() if who.may("ADMINISTER") else p.service.own_tokens(who)


@router.post("/tokens", status_code=201)
def make_token(wanted: NewToken, who: Holder, p: WithParts) -> CredentialView:
    """Create an API token for your own account; `token` is only in this response.

    It ends with the token that creates it.
    """
    return p.service.make_token(who, label=wanted.name, days=wanted.days, role=wanted.role, parent=who.credential)


@router.delete("/credentials/{credential}", status_code=204)
def withdraw(credential: str, who: Holder, p: WithParts) -> None:
    """Revoke the token of the request, or one that it created; as an admin, any token or session."""
    if not who.may("ADMINISTER"):
        own_token_ids = {token.id for token in p.service.own_tokens(who)}
        if credential not in own_token_ids:
            raise NotAllowed("a token can revoke only itself and tokens that it made")
    p.service.withdraw(credential, who.name)


@router.get("/audit")
def audit(
    p: WithParts, by: SearchText = "", what: SearchText = "", skip: Count = 0, limit: Count = 50
) -> list[AuditView]:
    """The audit log, newest entries first. what: part of an action or of its subject."""
    entries, _ = p.service.audit(by=by, what=what, skip=skip, limit=min(limit, 1000))
    return entries


@router.get("/audit/log")
def audit_log(p: WithParts, by: SearchText = "", what: SearchText = "", after: Count = 0) -> StreamingResponse:
    """The whole log as JSON Lines, oldest entry first, for `murmur audit verify-log`."""
    lines = (entry.model_dump_json() + "\n" for entry in p.service.audit_entries(by=by, what=what, after=after))
    return StreamingResponse(lines, media_type="application/x-ndjson")


@router.get("/audit/check")
def check_audit(p: WithParts) -> LogReport:
    """Check that every entry is unchanged and follows from the previous one."""
    return p.service.check_audit()
