"""What an OpenID provider's claims say about a person: name, role and second factor."""

import logging
from dataclasses import dataclass, field
from typing import Any, cast

from murmur.protocol.errors import NotAuthenticated
from murmur.protocol.reasons import Why
from murmur.protocol.views.roles import ROLES, Role

from ..settings import OidcSettings
from ..store.access.accounts import Identity

log = logging.getLogger(__name__)

# Claims that people may have typed themselves, with the claims that confirm them. `xms_edov` is Entra ID's.
CONFIRMED_BY = {"email": ("email_verified", "xms_edov"), "phone_number": ("phone_number_verified",)}


@dataclass(frozen=True, kw_only=True, slots=True)
class Claims:
    """The claims about one person, whose origin has been verified. The ID token's take priority over the user info."""

    settings: OidcSettings
    id_token: dict[str, Any]
    user_info: dict[str, Any] = field(default_factory=dict[str, Any])

    def identity(self) -> Identity:
        """Return who the person is. The role is None if the provider says that they have none.

        Raises:
            NotAuthenticated: The provider left out what decides the role. An unknown role revokes nothing.
        """
        names = map(self._get, (self.settings.name_claim, "email", "upn", "sub"))
        identity = Identity(
            issuer=self.settings.issuer,
            subject=self.id_token["sub"],
            name=str(next(filter(None, names), "")),
            role=self._highest_role(),
            verified=self.has_second_factor(),
        )
        if identity.role is None:
            return identity

        claim = self.settings.groups_claim
        confirmed = self._groups_confirmed()
        if confirmed is None:
            detail = f"it does not say that your {claim} is verified: an admin must choose another oidc.groups_claim"
            raise NotAuthenticated(Why.PROVIDER_FAILED(detail=detail))
        if not confirmed:
            detail = f"your {claim} is not verified: verify it there and sign in again"
            return identity._replace(role=None, refusal=Why.PROVIDER_REFUSED(detail=detail))
        return identity

    def has_second_factor(self) -> bool:
        """Return whether the ID token has a value of `require_acr`: as `acr`, or without one in `acrs` or `amr`."""
        token = self.id_token
        levels = _as_list(token.get("acr")) or _as_list(token.get("acrs")) + _as_list(token.get("amr"))
        return any(level in levels for level in self.settings.require_acr.split())

    def lacks_name(self) -> bool:
        return self._get(self.settings.name_claim) is None

    def lacks_groups(self) -> bool:
        """Return whether the groups, or the confirmation that they need, are missing."""
        return self._get(self.settings.groups_claim) is None or self._groups_confirmed() is None

    def refuse_withheld_groups(self) -> None:
        """Raise NotAuthenticated if the provider says that there are groups, but does not list them.

        It then refers to another source (OpenID Connect Core 5.6.2), as Entra ID does above 200 groups.
        """
        claim = self.settings.groups_claim
        is_elsewhere = _get_claim(self._get("_claim_names") or {}, claim) is not None
        has_unlisted = claim == "groups" and self._get("hasgroups")
        if self._get(claim) is None and (is_elsewhere or has_unlisted):
            detail = (
                "it left out your groups, probably because you have too many: "
                "ask its administrator to send only the groups that Murmur uses"
            )
            raise NotAuthenticated(Why.PROVIDER_FAILED(detail=detail))

    def _highest_role(self) -> Role | None:
        """Return the highest role that the settings give to any of the user's groups, or None with a warning."""
        self.refuse_withheld_groups()
        groups = _as_list(self._get(self.settings.groups_claim))
        for role in reversed(ROLES):
            if any(group in groups for group in self.settings.groups(role)):
                return role
        log.warning("no group is in oidc.roles", extra={"claim": self.settings.groups_claim, "groups": groups[:50]})
        return None

    def _groups_confirmed(self) -> bool | None:
        """Return whether the provider vouches for the value of `groups_claim`, or None if it does not say."""
        claim = self.settings.groups_claim
        if claim not in CONFIRMED_BY:
            return True

        # A confirmation holds only for the address that it came with.
        sources = [source for source in (self.id_token, self.user_info) if source.get(claim) == self._get(claim)]
        flags = [source[flag] for source in sources for flag in CONFIRMED_BY[claim] if source.get(flag) is not None]
        if not flags:
            return None
        return all(str(flag).lower() in ("true", "1") for flag in flags)  # some providers send strings

    def _get(self, name: str) -> Any:
        value = _get_claim(self.id_token, name)
        return _get_claim(self.user_info, name) if value is None else value


def _get_claim(claims: Any, name: str) -> Any:
    """Return a claim by its name or by a path such as `realm_access.roles`, or None if it is missing."""
    if not isinstance(claims, dict):
        return None
    values = cast("dict[str, Any]", claims)
    first, _, rest = name.partition(".")
    return values[name] if name in values else _get_claim(values.get(first), rest)


def _as_list(claim: Any) -> list[Any]:
    if isinstance(claim, list):
        return cast("list[Any]", claim)
    return [] if claim is None else [claim]
