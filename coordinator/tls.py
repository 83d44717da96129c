"""Automatic TLS: the coordinator's own CA, whose fingerprint is in every invitation."""

from __future__ import annotations

import datetime as dt
import hashlib
import ipaddress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from murmur.protocol.system.files import whole_file

CA_DAYS, SERVER_DAYS = 3650, 397  # 397 days is the maximum that browsers accept
RENEW_DAYS = 30


@dataclass(frozen=True, slots=True)
class Certificates:
    """Files for the server, and the CA certificate for agents; `fingerprint` is the SHA-256 of the CA's DER."""

    chain: Path
    key: Path
    ca: Path

    @property
    def fingerprint(self) -> str:
        return hashlib.sha256(_load(self.ca).public_bytes(serialization.Encoding.DER)).hexdigest()


def ensure(folder: Path, hosts: tuple[str, ...], *, now: dt.datetime, without: str = "") -> Certificates:
    """The folder's CA, created by the first call, and a server certificate for these hosts, renewed when it is due.

    The new certificate keeps the previous one's names except `without`, because agents may use them.
    """
    folder.mkdir(parents=True, exist_ok=True)
    ca = folder / "ca.pem"
    ca_key = folder / "ca-key.pem"
    found = Certificates(folder / "server.pem", folder / "server-key.pem", ca)
    if not ca.exists():
        _make_ca(ca, ca_key, now)
    before = names(found.chain) if found.chain.exists() else ()
    if not before or without in before or not _serves(_load(found.chain), hosts, now):
        wanted = tuple(dict.fromkeys((*hosts, *(name for name in before if name != without))))
        _make_server(found, ca_key, wanted, now)
    return found


def names(chain: Path) -> tuple[str, ...]:
    """The host names and addresses that a certificate is for."""
    extension = _load(chain).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return tuple(str(name.value) for name in extension)


def expires(chain: Path) -> dt.datetime:
    return _load(chain).not_valid_after_utc


def _serves(certificate: x509.Certificate, hosts: tuple[str, ...], now: dt.datetime) -> bool:
    named = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    fresh = certificate.not_valid_after_utc - now > dt.timedelta(days=RENEW_DAYS)
    return fresh and set(map(_general_name, hosts)) <= set(named)


def _make_ca(path: Path, key_path: Path, now: dt.datetime) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Murmur coordinator CA")])
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)  # signs certificates and CRLs
    certificate = (
        _builder(name, name, key.public_key(), now, CA_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    _write_key(key_path, key)
    _write(path, certificate.public_bytes(serialization.Encoding.PEM))


def _make_server(found: Certificates, ca_key: Path, hosts: tuple[str, ...], now: dt.datetime) -> None:
    ca = _load(found.ca)
    signer = serialization.load_pem_private_key(ca_key.read_bytes(), None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, hosts[0][:64])])
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    certificate = (
        _builder(name, ca.subject, key.public_key(), now, SERVER_DAYS)
        .add_extension(x509.SubjectAlternativeName(list(map(_general_name, hosts))), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(issuer_key, critical=False)
        .sign(signer, hashes.SHA256())
    )
    _write_key(found.key, key)
    pem = serialization.Encoding.PEM
    _write(found.chain, certificate.public_bytes(pem) + ca.public_bytes(pem))


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: ec.EllipticCurvePublicKey, now: dt.datetime, days: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(minutes=10))  # a client's clock may be slightly behind
        .not_valid_after(now + dt.timedelta(days=days))
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _load(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def _write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _write(path, key.private_bytes(*form), mode=0o600)


def _write(path: Path, data: bytes, mode: int = 0o644) -> None:
    with whole_file(path, mode=mode) as file:
        file.write(data)
