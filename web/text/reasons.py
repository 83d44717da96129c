"""Reasons from a coordinator or a site in the viewer's language. Texts that `protocol.reasons` lacks are unchanged."""

from __future__ import annotations

from murmur.protocol.reasons import Reason, Why, fill, read

from .language import ENGLISH, _, current_language

# How a reason names the state of a round.
STATES = {
    "selecting": "choosing sites",
    "keys": "exchanging keys",
    "shares": "storing secret shares",
    "collecting": "training and sending",
    "agreeing": "confirming participants",
    "revealing": "unmasking the sum",
    "aggregating": "aggregating",
}
UNTRANSLATED = (Why.SITE_FAILED, Why.SITE_REFUSED)  # their templates have no words


def translate_reason(text: str) -> str:
    """Return a stored reason in the current wording and in the viewer's language. An unknown text stays as it is."""
    reason = read(text)
    if reason.code is None:
        return text

    template = reason.code.template(reason.values)
    # A value can be a reason too.
    values = {
        name: translate_reason(value) if isinstance(value, Reason) else value for name, value in reason.values.items()
    }
    if "state" in values:
        values["state"] = _(STATES.get(str(values["state"]), str(values["state"])))
    if current_language() == ENGLISH and str(values.get("n")) == "1":
        template = template.replace("{n} sites are", "{n} site is")
    return fill(_(template), values)
