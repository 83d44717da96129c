"""Reasons from a coordinator or a site in the viewer's language. Texts that are not in `protocol.reasons` stay."""

from __future__ import annotations

from murmur.protocol.reasons import Reason, Why, fill, read

from .language import ENGLISH, _, spoken

STATES = {
    "selecting": "choosing clients",
    "keys": "exchanging keys",
    "shares": "storing secret shares",
    "collecting": "training and sending",
    "agreeing": "confirming participants",
    "revealing": "unmasking the sum",
    "aggregating": "aggregating",
}
UNTRANSLATED = (Why.SITE_FAILED, Why.SITE_REFUSED)  # their templates have no words


def told(text: str) -> str:
    """A reason for display, in today's wording."""
    reason = read(text)
    if reason.code is None:
        return text
    template = reason.code.template(reason.values)
    values = {name: told(value) if isinstance(value, Reason) else value for name, value in reason.values.items()}
    if "state" in values:
        values["state"] = _(STATES.get(str(values["state"]), str(values["state"])))
    if spoken() == ENGLISH and str(values.get("n")) == "1":
        template = template.replace("{n} clients are", "{n} client is")
    return fill(_(template), values)
