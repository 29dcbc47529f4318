"""Stands in for cert-manager: issues certificates like its own, and puts them into Secrets."""

import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

PEM = serialization.Encoding.PEM
NAME = x509.Name.from_rfc4514_string("CN=store")
USAGES = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]


class Issuer:
    def __init__(self):
        self._key = ec.generate_private_key(ec.SECP256R1())
        identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        self._authority = self._sign(self._key, NAME, 365, [(identifier, False)], is_authority=True)

    def secret(self, name, dns_names, days=90):
        """Return a Secret with a certificate that has no subject. With 0 days, it has expired."""
        key = ec.generate_private_key(ec.SECP256R1())
        extensions = [
            (x509.SubjectAlternativeName([*map(x509.DNSName, dns_names)]), True),
            (x509.ExtendedKeyUsage(USAGES), False),
            (x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), False),
        ]
        private = serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        files = {
            "tls.crt": self._sign(key, x509.Name([]), days, extensions, is_authority=False),
            "tls.key": key.private_bytes(PEM, *private).decode(),
            "ca.crt": self._authority,
        }
        return {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name},
            "stringData": files,
        }

    def _sign(self, key, subject, days, extensions, *, is_authority):
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(
            issuer_name=NAME,
            subject_name=subject,
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - datetime.timedelta(hours=1),
            not_valid_after=now + datetime.timedelta(days, seconds=-1),
        )
        usage = x509.KeyUsage(True, False, False, False, False, is_authority, False, False, False)
        constraints = x509.BasicConstraints(ca=is_authority, path_length=None)
        for extension, is_critical in [(usage, True), (constraints, True), *extensions]:
            builder = builder.add_extension(extension, is_critical)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(PEM).decode()
