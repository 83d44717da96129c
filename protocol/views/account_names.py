"""Names of accounts: one rule for the dashboard, the API and the command line."""

import re
import unicodedata

from ..errors import BadRequest
from ..reasons import Why

OPERATOR = "operator"  # whoever runs commands on the coordinator's machine; has no account
# The audit log uses these names next to those of accounts and clients, so no account may have them.
RESERVED = frozenset((OPERATOR, "coordinator", "simulation", "simulator", "nobody"))
MOST_CHARS = 64
_VALID_NAME = re.compile(rf"[^/\\]{{1,{MOST_CHARS}}}")


def normalize_name(name: str) -> str:
    """Return a name as it is stored, so that it has one spelling: NFKC, single spaces, and none at the ends."""
    return " ".join(unicodedata.normalize("NFKC", name).split())


def account_name(text: str) -> str:
    """Return the normalized name of a new account. Raise BadRequest if no account may have it."""
    name = normalize_name(text)
    is_only_dots = not name.strip(".")
    if not _VALID_NAME.fullmatch(name) or not name.isprintable() or is_only_dots:
        raise BadRequest(Why.NAME_INVALID(n=MOST_CHARS))
    if name.casefold() in RESERVED:
        raise BadRequest(Why.NAME_RESERVED(name=name))
    return name
