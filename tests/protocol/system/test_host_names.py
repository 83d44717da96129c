"""Host names as operators write them, and as certificates need them."""

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.host_names import host_name, valid_host_names


@pytest.mark.parametrize(
    ("given", "found"),
    [
        ("Coordinator.Example.", "coordinator.example"),
        ("klinik-münchen.example", "xn--klinik-mnchen-3ob.example"),
        ("10.0.0.7", "10.0.0.7"),
        ("[2001:DB8::1]", "2001:db8::1"),
        ("2001:db8:0:0::1", "2001:db8::1"),
        ("localhost", "localhost"),
    ],
)
def test_names_get_the_form_that_certificates_have(given: str, found: str):
    assert host_name(given) == found


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ("https://coordinator.example", "only the host name"),
        ("coordinator.example/murmur", "only the host name"),
        ("coordinator.example:8443", "--port"),
        ("[::1]:8443", "--port"),
        ("my_host", "underscore"),
        ("0.0.0.0", "every address"),
        ("fe80::1%eth0", "zone"),
        ("-a.example", "not a host name"),
        ("a..example", "not a host name"),
        ("a b", "not a host name"),
        ("", "not a host name"),
        ("x" * 64 + ".example", "not a host name"),
        ("ä" * 70, "not a host name"),
    ],
)
def test_an_invalid_host_name_is_refused_with_the_reason(given: str, why: str):
    with pytest.raises(OperatorError, match=why):
        host_name(given)


def test_names_that_a_machine_gives_itself_are_taken_if_they_are_valid():
    assert valid_host_names(["A", "a", "my_host", "b.example"]) == ("a", "b.example")
