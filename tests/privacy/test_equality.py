"""Only the judge learns which values all sites have in common, and nobody can make it believe more."""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from murmur.privacy.equality import SHARE_BYTES, EqualityTest, combine
from murmur.protocol.errors import PrivacyRefusal

PRIVATE_KEYS = {name: Ed25519PrivateKey.generate() for name in "abcd"}
VALUES = [b"weight", b"bias"]


def part(site: str, sites: str = "abc", subject: str = "run 1") -> EqualityTest:
    keys = {name: PRIVATE_KEYS[name].public_key().public_bytes_raw() for name in sites}
    return EqualityTest(PRIVATE_KEYS[site], site, keys, judge="a", subject=subject)


def result(sites: str = "abc", **other_values: list[bytes]) -> bytes:
    return combine(part(site, sites).share(other_values.get(site, VALUES)) for site in sites)


def test_the_judge_learns_which_value_differs():
    assert part("a").verdict(VALUES, result()) == [True, True]
    assert part("a").verdict(VALUES, result(c=[b"weight", b"other"])) == [True, False]


def test_two_pairs_of_equal_values_do_not_cancel():
    other = [b"other", b"bias"]
    assert part("a", "abcd").verdict(VALUES, result("abcd", c=other, d=other)) == [False, True]


def test_neither_the_coordinator_nor_another_site_can_read_the_result():
    assert result().count(0) < SHARE_BYTES / 100
    assert part("b").verdict(VALUES, result()) == [False, False]


def test_the_coordinator_cannot_fake_a_result():
    shares = [part(site).share(VALUES) for site in "ab"]
    of_other_sites = combine(result(sites) for sites in ("abd", "ab", "ad"))
    for faked in (bytes(SHARE_BYTES), shares[0], combine(shares), of_other_sites, b""):
        assert part("a").verdict(VALUES, faked) == [False, False]


def test_an_invented_site_with_a_real_ones_key_does_not_cancel_it():
    key = PRIVATE_KEYS["b"].public_key().public_bytes_raw()
    judge = EqualityTest(PRIVATE_KEYS["a"], "a", {"b": key, "twin": key}, judge="a", subject="")
    assert judge.verdict(VALUES, judge.share(VALUES)) == [False, False]


def test_a_result_only_holds_for_its_subject_and_the_judges_values():
    assert part("a", subject="run 2").verdict(VALUES, result()) == [False, False]
    assert part("a").verdict([b"weight", b"changed since"], result()) == [True, False]


@pytest.mark.parametrize("y", [0, 1, 2**255 - 20])
def test_a_key_whose_secret_is_public_is_refused(y: int):
    test = EqualityTest(PRIVATE_KEYS["a"], "a", {"b": y.to_bytes(32, "little")}, judge="a", subject="")
    with pytest.raises(PrivacyRefusal, match="key of b"):
        test.share(VALUES)
