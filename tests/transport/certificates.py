"""Test CAs and certificates, generated in each process."""

import os
import ssl
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from clusterconsensus.cli.ca import Issued, issue, make_authority
from clusterconsensus.transport.tls import MEMBER_NAME, Tls, names_in


@cache
def authority(name: str = "ours") -> Issued:
    """Return the CA with this name, creating it on first use."""
    return make_authority(name, days=400)


def names_of(*members: str) -> list[str]:
    """Return the names in a certificate for these members."""
    return [MEMBER_NAME.replace("{id}", member) for member in members]


def write(
    directory: Path,
    names: Sequence[str],
    *,
    signed_by: str = "ours",
    believes: Sequence[str] = ("ours",),
    days: float = 1,
) -> Tls:
    """Write a certificate, its key and the trusted CAs. Replace existing files by renaming, as a
    rotation should."""
    issued = issue(authority(signed_by), names[0][:64], names, days=days, listens=True)
    files = {
        "certificate.pem": issued.certificate_pem(),
        "key.pem": issued.key_pem(),
        "authority.pem": "".join(authority(name).certificate_pem() for name in believes),
    }
    directory.mkdir(exist_ok=True)
    for name, content in files.items():
        new = directory / f"{name}.new"
        new.write_text(content)
        os.replace(new, directory / name)
    return Tls(
        certificate=directory / "certificate.pem",
        key=directory / "key.pem",
        authority=directory / "authority.pem",
    )


def handshake(
    dialing: ssl.SSLContext, accepting: ssl.SSLContext, host: str | None = None
) -> list[frozenset[str]]:
    """Perform a TLS handshake in memory; return the names that each side saw.

    Raises:
        ssl.SSLError: one of them does not believe the other.
    """
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        dialing.wrap_bio(back, there, server_hostname=host),
        accepting.wrap_bio(there, back, server_side=True),
    ]
    waiting = list(sides)
    while waiting:
        for side in list(waiting):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            waiting.remove(side)
    return [names_in(side.getpeercert()) for side in sides]
