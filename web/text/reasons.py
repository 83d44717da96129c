"""Reasons from a coordinator or a site in the viewer's language. Texts that `protocol.reasons` lacks are unchanged."""

from murmur.protocol.reasons import Reason, Why, as_reason, fill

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
# What an epsilon means and assumes in a run of real sites. The stored wording is about clients, as in a simulation.
ABOUT_SITES = {
    Why.CLIENT_LEVEL: (
        "Client-level: anyone who sees the models learns little about any one site's data as a whole. "
        "Its participation is not secret."
    ),
    Why.FEW_CLIENTS: (
        "{why} With {n} sites, the noise in the sum is {times} times the largest update of one site, so a small "
        'epsilon leaves a model of little use. With few sites, protect their examples: dp.mode = "local".'
    ),
    Why.ALL_ADD_NOISE: "all sites in a sum add their part of the noise and keep it to themselves",
    Why.MOST_ADD_NOISE: "all sites in a sum but {n} add their part of the noise and keep it to themselves",
    Why.CLIENTS_CLIP: "every site runs the agreed software, which clips its update",
    Why.ONE_CLIENT: "one site's whole participation",
}


def translate_reason(text: str, *, simulated: bool = False) -> str:
    """Return a stored reason in the current wording and in the viewer's language. An unknown text stays as it is.

    The meaning and the assumptions of an epsilon are about sites, unless its run is `simulated`.
    """
    reason = as_reason(text)
    if reason.code is None:
        return text

    template = reason.code.template(reason.values)
    if not simulated:
        template = ABOUT_SITES.get(reason.code, template)

    # A value can be a reason too.
    values = {
        name: translate_reason(value, simulated=simulated) if isinstance(value, Reason) else value
        for name, value in reason.values.items()
    }
    if "state" in values:
        values["state"] = _(STATES.get(str(values["state"]), str(values["state"])))
    if current_language() == ENGLISH and str(values.get("n")) == "1":
        template = template.replace("{n} sites are", "{n} site is")
    return fill(_(template), values)
