"""A site pins its first partners, and counts later keys as colluders."""

from pathlib import Path

import pytest

from murmur.clients.agent.peer_keys import PeerKeys, list_code
from murmur.clients.settings import SitePolicy
from murmur.protocol.encoding import b64, fingerprint
from murmur.protocol.errors import Conflict, PrivacyRefusal
from murmur.protocol.messages import SecureTerms
from murmur.protocol.thresholds import default_threshold

POLICY = SitePolicy()


def keys_of(names: str) -> dict[str, bytes]:
    return {name: name.encode() * 32 for name in names}


def admits(keys: PeerKeys, names: str, policy: SitePolicy = POLICY, threshold: int = 0) -> bool:
    """Return whether the site a takes part in a round with these others."""
    cohort = ("a", *names)
    terms = SecureTerms(
        cohort=cohort, threshold=threshold or default_threshold(len(cohort)), min_clients=3, clip_value=1
    )
    try:
        keys.admit(keys_of(names), policy, terms)
    except PrivacyRefusal:
        return False
    return True


def waiting(keys: PeerKeys) -> str:
    return "".join(key.name for key in keys.unconfirmed(POLICY))


@pytest.fixture
def keys(tmp_path: Path) -> PeerKeys:
    keys = PeerKeys(tmp_path)
    assert admits(keys, "bc")
    return keys


def test_usual_growth_needs_no_confirmation(keys: PeerKeys):
    assert admits(keys, "bcd") and admits(keys, "bd") and admits(keys, "bcde") and admits(keys, "bcdef")
    assert keys.pinned() == keys_of("bc") and not waiting(keys)


def test_a_site_among_invented_ones_refuses_every_threshold(keys: PeerKeys):
    for size in range(2, 9):
        strangers = "stuvwxyz"[:size]
        assert not any(admits(keys, strangers, threshold=threshold) for threshold in range(2, size + 2))


def test_invented_sites_gain_no_trust_by_taking_part(keys: PeerKeys):
    assert admits(keys, "bcx") and admits(keys, "bcxy")
    assert not admits(keys, "xy")
    assert waiting(keys) == "y"


def test_only_the_newcomers_wait_and_their_confirmation_lets_them_in(keys: PeerKeys):
    assert admits(keys, "bcde") and not admits(keys, "bcdefg")
    assert waiting(keys) == "fg"
    for name in "fg":
        keys.confirm(name, fingerprint(keys_of(name)[name]), POLICY)
    assert admits(keys, "bcdefg") and not waiting(keys)


def test_keys_in_the_policy_are_pinned_and_its_colluders_count_in_addition(keys: PeerKeys):
    assert not admits(keys, "bcd", SitePolicy(colluders=1))
    assert admits(keys, "xy", SitePolicy(trusted={name: b64(key) for name, key in keys_of("xy").items()}))


def test_one_code_confirms_the_whole_list(keys: PeerKeys):
    assert not admits(keys, "bcdefg")
    with pytest.raises(Conflict, match="another code"):
        keys.confirm_all(list_code(keys_of("abcdef") | {"g": bytes(32)}), keys_of("a"))
    assert keys.confirm_all(list_code(keys_of("gfedcba")).upper(), keys_of("a")) == [*"defg"]
    assert admits(keys, "de") and not waiting(keys)
