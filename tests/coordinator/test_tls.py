"""The coordinator's own CA: created once, with a chain that agents can verify, and renewed before it expires."""

import datetime as dt
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509

from murmur.coordinator import tls
from murmur.coordinator.certificates import CertificateKeeper

NOW = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
HOSTS = ("coordinator.example", "127.0.0.1", "::1")


def test_the_ca_stays_and_certificates_are_renewed_for_other_hosts_or_before_expiry(tmp_path: Path):
    first = tls.ensure(tmp_path, HOSTS, now=NOW)
    ca, chain = first.ca.read_bytes(), first.chain.read_bytes()
    assert tls.ensure(tmp_path, HOSTS, now=NOW + dt.timedelta(days=300)).chain.read_bytes() == chain
    due = tls.ensure(tmp_path, HOSTS, now=NOW + dt.timedelta(days=tls.SERVER_DAYS - tls.RENEW_DAYS + 1))
    assert due.chain.read_bytes() != chain
    more = tls.ensure(tmp_path, (*HOSTS, "other.example"), now=NOW)
    names = x509.load_pem_x509_certificate(more.chain.read_bytes()).extensions
    found = names.get_extension_for_class(x509.SubjectAlternativeName).value
    assert "other.example" in found.get_values_for_type(x509.DNSName)
    assert more.ca.read_bytes() == ca
    assert more.fingerprint == first.fingerprint


def test_keys_are_for_their_owner_only(tmp_path: Path):
    made = tls.ensure(tmp_path, HOSTS, now=NOW)
    for key in (made.key, tmp_path / "ca-key.pem"):
        assert key.stat().st_mode & 0o777 == 0o600


def shake_hands(made: tls.Certificates, trusted: Path, host: str) -> None:
    """A TLS handshake in memory between the chain and a client that trusts one CA file."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.load_cert_chain(made.chain, made.key)
    client.load_verify_locations(trusted)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    a = client.wrap_bio(down, up, server_hostname=host)
    b = server.wrap_bio(up, down, server_side=True)
    for _ in range(4):
        for side in (a, b):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()


def test_a_client_that_pins_the_ca_takes_this_server_and_no_other(tmp_path: Path):
    now = dt.datetime.now(dt.UTC)
    made, other = tls.ensure(tmp_path / "a", HOSTS, now=now), tls.ensure(tmp_path / "b", HOSTS, now=now)
    for host in HOSTS:
        shake_hands(made, made.ca, host)
    with pytest.raises(ssl.SSLCertVerificationError, match=r"IP address|Hostname"):
        shake_hands(made, made.ca, "elsewhere.example")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(other, made.ca, HOSTS[0])


def test_names_that_agents_know_stay_until_they_are_removed(tmp_path: Path):
    tls.ensure(tmp_path, ("old.example",), now=NOW)
    made = tls.ensure(tmp_path, ("new.example", "10.0.0.7"), now=NOW)
    assert tls.names(made.chain) == ("new.example", "10.0.0.7", "old.example")
    due = tls.ensure(tmp_path, ("new.example",), now=NOW + dt.timedelta(days=380))
    assert tls.names(due.chain) == ("new.example", "10.0.0.7", "old.example")
    left = tls.ensure(tmp_path, ("new.example",), now=NOW, without="old.example")
    assert tls.names(left.chain) == ("new.example", "10.0.0.7")


def served_until(context: ssl.SSLContext, ca: Path) -> str:
    """The end of the certificate that new connections are shown."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.load_verify_locations(ca)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    a, b = client.wrap_bio(down, up, server_hostname="a.example"), context.wrap_bio(up, down, server_side=True)
    for _ in range(4):
        for side in (a, b):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    return str((a.getpeercert() or {})["notAfter"])


def test_a_running_server_shows_a_new_certificate_to_new_connections(tmp_path: Path):
    now = dt.datetime.now(dt.UTC)
    made = tls.ensure(tmp_path, ("a.example",), now=now - dt.timedelta(days=375))
    keeper = CertificateKeeper(made.chain, made.key, renew=lambda at: tls.ensure(tmp_path, ("a.example",), now=at))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(made.chain, made.key)
    keeper.refresh(now - dt.timedelta(days=100))
    keeper.start(context)
    before = served_until(context, made.ca)
    keeper.refresh(now - dt.timedelta(days=10))
    assert served_until(context, made.ca) == before  # 32 days are left
    keeper.refresh(now)
    assert served_until(context, made.ca) != before
    keeper.close()


def test_the_operators_certificate_is_loaded_again_and_its_end_announced(tmp_path: Path):
    now = dt.datetime.now(dt.UTC)
    made = tls.ensure(tmp_path / "ca", ("a.example",), now=now)
    chain, key = tmp_path / "chain.pem", tmp_path / "key.pem"
    for source, to in ((made.chain, chain), (made.key, key)):
        to.write_bytes(source.read_bytes())
    keeper = CertificateKeeper(chain, key)
    keeper.refresh(now)
    assert keeper.warning(now + dt.timedelta(days=360)) == ""
    said = keeper.warning(now + dt.timedelta(days=370))
    assert said == f"the server's certificate expires on {now + dt.timedelta(days=397):%Y-%m-%d}: replace {chain}"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain, key)
    keeper.start(context)
    before = served_until(context, made.ca)
    tls.ensure(tmp_path / "ca", ("a.example", "b.example"), now=now - dt.timedelta(days=5))
    chain.write_bytes(made.chain.read_bytes())
    with pytest.raises(OSError, match="KEY_VALUES_MISMATCH"):  # the key has not been copied yet
        keeper.refresh(now)
    assert served_until(context, made.ca) == before
    key.write_bytes(made.key.read_bytes())
    keeper.refresh(now)
    assert served_until(context, made.ca) != before
    keeper.close()
