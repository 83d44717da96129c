"""A site's share of the count with which a run of `auto` begins."""

from murmur.engine.task.updates import weight_for
from murmur.privacy.counting import share_of
from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import PrivacyRefusal
from murmur.protocol.messages import Assignment
from murmur.protocol.preparation import Counting

from .agent_state import AgentState
from .peer_keys import ReadPartners
from .preparing_sites import checked_keys


def count_share(
    assignment: Assignment, counting: Counting, examples: int, site: AgentState, read_partners: ReadPartners
) -> int:
    """Return the weight that this site will have in the run's rounds, masked unless these are not.

    Raises:
        PrivacyRefusal: The other sites are not those of a masked round, or the site has answered with another number.
    """
    weight = weight_for(assignment, examples)
    if assignment.secure is None:
        return weight

    keys = checked_keys(counting.keys, assignment, site, read_partners)
    subject = sha256_hex(canonical_json(["count", assignment.run, counting.attempt]))
    with_weight = sha256_hex(canonical_json([subject, weight]))
    journal = site.journal
    if not journal.has_joined(with_weight):
        if journal.has_joined(subject):
            raise PrivacyRefusal("joined_before", "this site has already sent another number for this count")
        journal.join(subject)
        journal.join(with_weight)
    return share_of(weight, site.identity.key, site.settings.name, keys, subject)
