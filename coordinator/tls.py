"""Automatic TLS: the coordinator's own CA, whose fingerprint is in every invitation."""

import datetime as dt
import hashlib
import ipaddress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from murmur.protocol.moves import CA_NAME
from murmur.protocol.system.files import whole_file

CA_DAYS = 3650
SERVER_DAYS = 397  # the maximum that browsers accept
RENEW_DAYS = 30  # before the server's certificate expires


@dataclass(frozen=True, slots=True)
class Certificates:
    """The PEM files of the server's certificate chain and key, and of the CA certificate for agents."""

    chain: Path
    key: Path
    ca: Path

    @property
    def fingerprint(self) -> str:
        """The SHA-256 of the CA certificate's DER encoding, in hex."""
        return fingerprint(self.ca)


def ensure(folder: Path, hosts: tuple[str, ...], *, now: dt.datetime, without: str = "") -> Certificates:
    """Return the certificates in a folder, creating or renewing them as necessary.

    The first call creates the CA. The server's certificate is issued again if it expires soon, lacks one of the hosts,
    or has the name `without`. The new one keeps the previous one's other names, because agents may use them.

    Args:
        folder: Where the files are stored.
        hosts: The names and IP addresses that the server's certificate must have.
        now: The current time.
        without: A name to remove from the server's certificate.
    """
    folder.mkdir(parents=True, exist_ok=True)
    ca = folder / "ca.pem"
    ca_key = folder / "ca-key.pem"
    certificates = Certificates(folder / "server.pem", folder / "server-key.pem", ca)
    if not ca.exists():
        _make_ca(ca, ca_key, now)

    old_names = names(certificates.chain) if certificates.chain.exists() else ()
    if not old_names or without in old_names or not _is_usable(_load_certificate(certificates.chain), hosts, now):
        retained_names = [name for name in old_names if name != without]
        new_names = tuple(dict.fromkeys((*hosts, *retained_names)))
        _issue_server_certificate(certificates, ca_key, new_names, now)
    return certificates


def names(chain: Path) -> tuple[str, ...]:
    """Return the host names and addresses that a certificate is for."""
    extension = _load_certificate(chain).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return tuple(str(name.value) for name in extension)


def covers(chain: Path, host: str) -> bool:
    """Return whether a certificate is for a host. As in agents, its common name counts if it lists no other."""
    try:
        covered = names(chain)
    except x509.ExtensionNotFound:
        common_names = _load_certificate(chain).subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        covered = tuple(str(name.value) for name in common_names)
    wildcard = "*." + host.partition(".")[2]
    return any(name.lower() in (host, wildcard) for name in covered)


def fingerprint(chain: Path) -> str:
    """Return the SHA-256 of the DER encoding of a file's first certificate in hex, as browsers show it."""
    return hashlib.sha256(_load_certificate(chain).public_bytes(serialization.Encoding.DER)).hexdigest()


def expires(chain: Path) -> dt.datetime:
    return _load_certificate(chain).not_valid_after_utc


def _is_usable(certificate: x509.Certificate, hosts: tuple[str, ...], now: dt.datetime) -> bool:
    """Return whether a certificate covers all hosts and is not yet due for renewal."""
    covered_names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    is_fresh = certificate.not_valid_after_utc - now > dt.timedelta(days=RENEW_DAYS)
    return is_fresh and set(map(_general_name, hosts)) <= set(covered_names)


def _make_ca(path: Path, key_path: Path, now: dt.datetime) -> None:
    """Create a key and a self-signed CA certificate, which may sign certificates of servers but not of other CAs."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, CA_NAME)])
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        _certificate_builder(name, name, key.public_key(), now, CA_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )

    _write_key(key_path, key)
    _write(path, certificate.public_bytes(serialization.Encoding.PEM))


def _issue_server_certificate(
    certificates: Certificates, ca_key_path: Path, hosts: tuple[str, ...], now: dt.datetime
) -> None:
    """Create a server key and a certificate for these hosts, signed by the CA, and write them to their files.

    The chain's file has the server's certificate, followed by the CA's.
    """
    ca = _load_certificate(certificates.ca)
    signer = serialization.load_pem_private_key(ca_key_path.read_bytes(), None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, hosts[0][:64])])  # X.509 allows 64 characters
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    certificate = (
        _certificate_builder(name, ca.subject, key.public_key(), now, SERVER_DAYS)
        .add_extension(x509.SubjectAlternativeName(list(map(_general_name, hosts))), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(issuer_key, critical=False)
        .sign(signer, hashes.SHA256())
    )

    _write_key(certificates.key, key)
    pem = serialization.Encoding.PEM
    _write(certificates.chain, certificate.public_bytes(pem) + ca.public_bytes(pem))


def _certificate_builder(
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


def _load_certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def _write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _write(path, pem, mode=0o600)


def _write(path: Path, data: bytes, mode: int = 0o644) -> None:
    with whole_file(path, mode=mode) as file:
        file.write(data)
