"""Translations for the audit log, which is stored in English."""

from __future__ import annotations

from .language import _

# Actions, and names of other fields in the audit log.
AUDITED = (
    "user added",
    "user changed",
    "user removed",
    "password changed",
    "token made",
    "token taken back",
    "signed in",
    "sign-in failed",
    "session ended",
    "sign-in link created",
    "sign-in policy changed",
    "second factor added",
    "second factor removed",
    "recovery code used",
    "wrong code",
    "client invited",
    "invitation withdrawn",
    "client enrolled",
    "client approved",
    "client rejected",
    "client revoked",
    "client suspended",
    "client reinstated",
    "run started",
    "first model created",
    "run paused",
    "run resumed",
    "run stopped",
    "run finished",
    "run failed",
    "run deleted",
    "model files deleted",
    "retention rule set",
    "retention rule removed",
    "alias promoted",
    "alias rolled back",
    "alias removed",
    "notification added",
    "notification removed",
    "client described",
    "run described",
    "study published",
    "study released",
    "analysis restarted",
)
AUDIT_DETAILS = (
    "account",
    "accounts",
    "address",
    "days",
    "dictionary",
    "every",
    "factor",
    "fingerprint",
    "how",
    "identity",
    "left",
    "model",
    "name",
    "one-time link",
    "reason",
    "recipe",
    "recovery code",
    "role",
    "sites",
    "tries",
    "unlimited",
    "until",
    "versions",
)


def audited(said: str) -> str:
    """Convert a translated action in a search to its stored name."""
    return next((action for action in AUDITED if _(action) == said), said)
