"""A private authority and the certificates that it signs, for clusters without one of their own.

What every TLS library takes, also where it is strict (``ssl.VERIFY_X509_STRICT``, Python's default
from 3.13 on): version 3, key identifiers, key usage, and what is critical marked so. The keys are
on the curve P-256, which all of them know.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from clusterconsensus.errors import TransportError
from clusterconsensus.transport.certificate_files import CERTIFICATE, KEY, fault_in

CLOCK_TOLERANCE = timedelta(minutes=10)
"""A certificate is good this long before it is made, for hosts whose clocks are behind."""


@dataclass(frozen=True)
class Issued:
    """A certificate and its key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    def certificate_pem(self) -> str:
        """What is shown to everybody."""
        return self.certificate.public_bytes(serialization.Encoding.PEM).decode()

    def key_pem(self) -> str:
        """What nobody else may have."""
        return self.key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ).decode()


def make_authority(name: str, days: int) -> Issued:
    """A new authority. Nobody believes it who does not have its certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _named(name)
    builder = (
        _begun(subject, subject, key, days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False
        )
    )
    return Issued(builder.sign(key, hashes.SHA256()), key)


def issue(
    authority: Issued,
    name: str,
    dns_names: Sequence[str],
    days: int,
    *,
    hosts: Sequence[str] = (),
    listens: bool,
) -> Issued:
    """A certificate for whoever dials, and with ``listens`` also for whoever is dialed.

    Arguments:
        name: For people to read.
        dns_names: What it may do (``transport.tls``).
        hosts: Host names and IP addresses, for programs that compare these.

    Raises:
        TransportError: a name cannot stand in a certificate, or the authority ends before.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    names: list[x509.GeneralName] = [_dns_name(dns_name) for dns_name in dns_names]
    for host in hosts:
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(_dns_name(host))
    last = authority.certificate.not_valid_after_utc
    if datetime.now(UTC) + timedelta(days=days) > last:
        raise TransportError(
            f"the authority itself ends on {last:%Y-%m-%d}, which is in less than {days} days"
        )
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if listens:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
    builder = (
        _begun(_named(name), authority.certificate.subject, key, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()),
            critical=False,
        )
    )
    return Issued(builder.sign(authority.key, hashes.SHA256()), key)


def read_authority(certificate: Path, key: Path) -> Issued:
    """What ``make_authority`` made.

    Raises:
        TransportError: a file is missing, is something else, or does not belong to the other.
    """
    found = read_certificates(certificate)[0]
    try:
        secret = serialization.load_pem_private_key(key.read_bytes(), None)
    except OSError as error:
        raise TransportError(f"{key} cannot be read: {error.strerror}") from error
    except (ValueError, TypeError) as error:  # TypeError: it has a password
        fault = fault_in(key, KEY) or "its private key cannot be read"
        raise TransportError(f"{key}: {fault}") from error
    if not isinstance(secret, ec.EllipticCurvePrivateKey) or (
        secret.public_key() != found.public_key()
    ):
        raise TransportError(f"{key} is not the key of {certificate}")
    return Issued(found, secret)


def read_certificates(path: Path) -> list[x509.Certificate]:
    """All certificates in a PEM file.

    Raises:
        TransportError: it cannot be read, or there is none in it.
    """
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as error:
        raise TransportError(f"{path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        fault = fault_in(path, CERTIFICATE) or "its certificate cannot be read"
        raise TransportError(f"{path}: {fault}") from error


def _begun(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: int
) -> x509.CertificateBuilder:
    """What every certificate has."""
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_TOLERANCE)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _dns_name(name: str) -> x509.DNSName:
    labels = name.split(".")
    if not name.isascii() or len(name) > 253 or not all(0 < len(label) < 64 for label in labels):
        raise TransportError(
            f"a certificate cannot hold {name!r}: between its dots stand 1 to 63 ASCII characters, "
            "and at most 253 in all"
        )
    return x509.DNSName(name)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
