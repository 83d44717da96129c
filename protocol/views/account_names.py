"""Names of accounts: one rule for the dashboard, the API and the command line."""

from __future__ import annotations

import re
import unicodedata

from ..errors import BadRequest
from ..reasons import Why

OPERATOR = "operator"  # whoever runs commands on the coordinator's machine; has no account
# The audit log uses these names next to those of accounts and clients, so no account may have them.
RESERVED = frozenset((OPERATOR, "coordinator", "simulation", "simulator", "nobody"))
MOST_CHARS = 64
_SHAPE = re.compile(rf"[^/\\]{{1,{MOST_CHARS}}}")


def normalized(name: str) -> str:
    """The name as it is stored: NFKC, single spaces, none at the ends. So each name has one spelling."""
    return " ".join(unicodedata.normalize("NFKC", name).split())


def account_name(text: str) -> str:
    """The normalized name of a new account; raises BadRequest if no account may have it."""
    name = normalized(text)
    if not _SHAPE.fullmatch(name) or not name.isprintable() or not name.strip("."):
        raise BadRequest(Why.NAME_INVALID(n=MOST_CHARS))
    if name.casefold() in RESERVED:
        raise BadRequest(Why.NAME_RESERVED(name=name))
    return name
