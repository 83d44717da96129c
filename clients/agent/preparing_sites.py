"""Checks the other sites with which a site counts, or compares its first model."""

from collections.abc import Mapping

from murmur.protocol.encoding import unb64
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import Assignment

from .agent_state import AgentState
from .peer_keys import ReadPartners


def checked_keys(
    named_keys: Mapping[str, str], assignment: Assignment, site: AgentState, read_partners: ReadPartners
) -> dict[str, bytes]:
    """Return the decoded keys, if their sites could also mask a round with this one. Others might be invented.

    Raises:
        PrivacyRefusal: They could not.
    """
    settings = site.settings
    terms = assignment.secure
    keys = {name: unb64(key) for name, key in named_keys.items()}
    peers = {name: key for name, key in keys.items() if name != settings.name}
    if not peers or (terms and {*terms.cohort} != {settings.name, *peers}):
        raise PrivacyRefusal("cohort_small", "a run must be prepared with the other sites of its rounds")

    if terms:
        site.journal.keys.admit_round(peers, settings.policy, terms, read_partners)
    else:
        site.journal.keys.check(peers, settings.policy)
    return keys
