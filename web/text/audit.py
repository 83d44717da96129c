"""Translations for the audit log, which is stored in English."""

from .language import _

# The log's actions. This table and the next list texts for the catalogues of translations.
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
    "recipe completed",
    "rounds lowered",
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
    "output requested",
    "code offered",
    "code accepted",
    "code denied",
    "acceptance of code withdrawn",
    "answered about totals",
    "study published",
    "study released",
    "analysis restarted",
    "coordinator restored",
    "lost rounds reported",
    "lost run reported",
)

# The names of other fields in the log, and some of their values.
AUDIT_DETAILS = (
    "account",
    "accounts",
    "address",
    "answer",
    "code",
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
    "noisy sums",
    "one-time link",
    "reason",
    "recipe",
    "recovery code",
    "reviewer",
    "role",
    "rounds",
    "sites",
    "tries",
    "unlimited",
    "until",
    "versions",
)


def english_label(action: str) -> str:
    """Return the English label of a stored action. The log calls a site a client."""
    return action.replace("client", "site")


def action_label(action: str) -> str:
    """Return the label of a stored action in the viewer's language."""
    return _(english_label(action))


def stored_action_name(search_text: str) -> str:
    """Return the stored name of the action whose label a user searches for. Other texts stay as they are."""
    return next((action for action in AUDITED if action_label(action) == search_text), search_text)
