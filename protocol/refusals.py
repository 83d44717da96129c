"""Why either side of a masked round refuses to continue: the reasons in a `PrivacyRefusal`, and their texts.

Pages put "refused:" in front of them; "it" is the client that refused, or whose message was refused.
"""

from collections.abc import Sequence

from .errors import PrivacyRefusal

REASONS: dict[str, str] = {
    # the terms of the round
    "bad_terms": "no update can meet the settings of this round",
    "cohort_order": "the list of the round's sites is invalid",
    "cohort_small": "with fewer than three sites, each could see the other's update",
    "threshold_low": "the threshold is so low that two groups of sites could unmask different sums",
    "threshold_high": "unmasking would need more shares than there are",
    "min_clients_range": "the minimum number of updates in a sum is out of range",
    "not_in_cohort": "a site took part without an invitation",
    # an evaluation's result
    "small_site": "earlier results would reveal the metrics of too few people at one site",
    "withdrawn": "a site no longer agrees to reveal its results",
    # the client's own policy
    "policy_plain": "its policy requires secure aggregation",
    "policy_dp": "its policy requires local differential privacy",
    "policy_epsilon": "its privacy budget is spent",
    "policy_create": "its policy does not let it create first models",
    "policy_ask": "the run was denied there",
    "policy_stopped": "it was stopped by its users until they resume it",
    "policy_min_people": "its policy requires more rows in a round",
    "policy_min_clients": "its policy requires more sites in a sum: raise cohort.min",
    "policy_threshold": "its policy requires more sites to unmask together",
    "policy_degree": "its policy requires more sites to share masks with",
    "policy_colluders": "with so few shares, colluding sites could deceive it",
    "policy_waiting": "its policy demands that runs wait for it",
    "joined_before": "it has already taken part in this attempt",
    "summed_before": "its update was already summed with other sites",
    "other_state": "it no longer has the state with which it first trained this round: start a new run",
    "other_weights": "an earlier sum has weighted the sites differently",
    "changed_rows": "its data differs from that of an earlier sum by only a few rows",
    "untrusted": "it does not trust the key of a site",
    "changed_key": "a site has another key than before",
    # keys and adverts
    "wrong_context": "a message belongs to another round or other settings",
    "wrong_session": "a message is for other participants",
    "bad_signature": "a signature does not match its message",
    "bad_key": "a key is invalid",
    "duplicate_key": "two keys are the same that must differ",
    "own_advert": "its own keys are missing or were changed in transfer",
    # shares
    "not_sealed": "a share could not be decrypted",
    "own_shares": "its own shares are missing or were changed in transfer",
    "bad_share": "a share does not match its commitment",
    "bad_dealer": "a site's shares do not match its commitment",
    # the clients in the sum
    "too_few": "too few sites are left to unmask the sum",
    "unknown_survivor": "the sum includes a site that shared no keys",
    "left_out": "the sum to unmask does not include its own update",
    "disagreement": "sites received different lists of participants",
    "second_question": "it received the same step twice with different content",
    "ended_before": "it has already left this round",
}


def refusal(reason: str, detail: str, *, clients: Sequence[str] = ()) -> PrivacyRefusal:
    """Return a refusal with a known reason. `clients` names those who caused it and becomes part of its facts."""
    assert reason in REASONS, reason
    error = PrivacyRefusal(reason, detail)
    if clients:
        error.facts["clients"] = list(clients)
    return error
