"""Files with certificates and private keys in PEM: their faults, their dates, and their newest
content while a process runs.

**Faults.** TLS libraries say "PEM lib" of whatever they do not like. People save these files with
editors and shells that put them into another form, or confuse them, and want to hear which file it
is and what to do.

**Replacement.** Whoever replaces a certificate writes files and tells nobody. So before each
handshake the files are looked at (a few calls of ``stat``), and read again when they are others.
What cannot be used, such as a new certificate whose key is not there yet, or one that others will
refuse, is logged, and what was good before stays in use: a slip of the hand does not take a running
member off the network.

**Dates.** Python's ``ssl`` tells until when a peer's certificate is good and of no file, so the two
dates are read here: a certificate in DER is a tree of fields, each with its kind and its length.
"""

from __future__ import annotations

import logging
import os
import re
import ssl
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

from clusterconsensus.errors import TransportError
from clusterconsensus.printable import printable

CERTIFICATE = "certificate"
KEY = "private key"

_BLOCK = re.compile(rb"^-----BEGIN ([A-Z0-9 ]+)-----", re.MULTILINE)
_INSIDE = re.compile(rb"-----BEGIN [A-Z0-9 ]+-----(.*?)-----END ", re.DOTALL)
_TEXT = frozenset(range(32, 127)) | {9, 10, 13}
_INTEGER, _OBJECT, _SEQUENCE = b"\x02", b"\x06", b"\x30"
"""How fields in DER begin."""


def fault_in(path: str | Path, wanted: str) -> str | None:
    """Why there is no ``CERTIFICATE`` or ``KEY`` in a file, in words that follow the file's name;
    None if it looks as it should."""
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        return error.strerror or str(error)
    if not data.strip():
        return "the file is empty"
    if data.startswith((b"\xff\xfe", b"\xfe\xff")) or b"-\0-\0-" in data:
        return (
            "it is text in UTF-16, as PowerShell saves it, and must be ASCII (in PowerShell: "
            "Set-Content -Encoding ascii)"
        )
    if b"-----\r" in data and b"\n" not in data:
        return "its lines end with a carriage return alone, and must end with a line feed"
    if b"-----\\n" in data or b"-----\\r" in data:
        return (
            "its line breaks are written as \\n, and must be real ones: "
            f'printf %b "$(cat {path})" > NEW'
        )
    kinds = [kind.decode() for kind in _BLOCK.findall(data.removeprefix(b"\xef\xbb\xbf"))]
    if not kinds:
        return _without_blocks(path, data, wanted)
    held = {KEY if kind.endswith("PRIVATE KEY") else kind.lower() for kind in kinds}
    if (wanted == KEY and "ENCRYPTED PRIVATE KEY" in kinds) or b"Proc-Type: 4,ENCRYPTED" in data:
        return f"its {KEY} has a password, and must have none (openssl pkey -in {path} -out NEW)"
    if not any(wanted in kind for kind in held):
        return f"it holds no {wanted} but: {', '.join(sorted(held))}"
    if data.count(b"-----BEGIN ") != data.count(b"-----END "):
        return "it is cut off: what begins with -----BEGIN must have its end, too"
    for inside in _INSIDE.findall(data):
        before, *lines, behind = inside.split(b"\n") if b"\n" in inside else (inside, b"")
        if before.strip() or behind.strip():
            return (
                "line breaks are lost: each -----BEGIN ...----- and each -----END ...----- must be "
                "a line of its own"
            )
        if not all(line.strip() for line in lines):
            return "there are empty lines between -----BEGIN and -----END"
        if any(line[:1].isspace() for line in lines):
            return "its lines are indented, and must not be"
    if data.count(b"-----BEGIN ") != len(kinds):
        return "each -----BEGIN must begin a line of its own"
    return None


def _without_blocks(path: str | Path, data: bytes, wanted: str) -> str:
    if data.startswith(_SEQUENCE) and not _TEXT.issuperset(data[:100]):
        return _binary(path, data, wanted)
    if b"-----BEGIN " in data:
        return "each -----BEGIN must begin a line, without anything before it"
    return f"it holds no {wanted} in PEM, which begins with a line -----BEGIN {wanted.upper()}-----"


def _binary(path: str | Path, data: bytes, wanted: str) -> str:
    at = _field(data.ljust(8, b"\0"), 0)[1]
    if data[at : at + 3] == _INTEGER + b"\1\3":
        kind, command = "PKCS#12", "pkcs12 -nodes"
    elif data[at : at + 1] == _OBJECT:
        kind, command = "PKCS#7", "pkcs7 -inform der -print_certs"
    elif wanted == CERTIFICATE and data[at : at + 1] == _INTEGER:
        return f"it holds no {wanted} but: {KEY}"
    else:
        kind, command = "DER", f"{'x509' if wanted == CERTIFICATE else 'pkey'} -inform der"
    return f"it is binary ({kind}) and must be text (PEM): openssl {command} -in {path} -out NEW"


logger = logging.getLogger("clusterconsensus.transport")

T = TypeVar("T")

RETRY_SECONDS = 60.0
"""Files that cannot be used are tried, and logged, again after this long."""
SETTLE_SECONDS = 5.0
"""Whoever replaces several files needs a moment: so long nothing is said of those that do not fit
together."""

Stamp = tuple[tuple[int, ...] | None, ...]


class FileReloader(Generic[T]):
    """What is made of some files, and made again whenever they were replaced. Safe in any thread.

    Arguments:
        paths: The files.
        make: Reads them; raises ``TransportError`` if they cannot be used. The first failure is the
            caller's, a later one is logged.
        compare: Gets a new value and the one in use; raises ``TransportError`` if that is better.
    """

    def __init__(
        self,
        paths: Sequence[str | os.PathLike[str]],
        make: Callable[[], T],
        compare: Callable[[T, T], None],
    ) -> None:
        self._paths = paths
        self._make = make
        self._compare = compare
        self._stamp = self._look()  # before they are read: a change meanwhile is seen next time
        self._value = make()
        self._failed_at: float | None = None

    def get(self) -> T:
        """The same object as before unless the files were replaced by others that can be used."""
        stamp = self._look()
        now = time.monotonic()
        retry = self._failed_at is not None and now - self._failed_at >= RETRY_SECONDS
        if stamp != self._stamp or retry:
            self._stamp = stamp
            try:
                made = self._make()
                self._compare(made, self._value)
                self._value = made
                self._failed_at = None
            except TransportError as error:
                self._failed_at = now
                changed_at = max((each[-1] for each in stamp if each), default=0) / 1e9
                if 0 <= time.time() - changed_at < SETTLE_SECONDS:
                    self._failed_at += SETTLE_SECONDS - RETRY_SECONDS
                else:
                    logger.error("%s; what was read before stays in use", printable(error))
        return self._value

    def _look(self) -> Stamp:
        return tuple(map(_stamp, self._paths))


def _stamp(path: str | os.PathLike[str]) -> tuple[int, ...] | None:
    """Differs when a file, or what a link leads to, was replaced or written to."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


class RenewedContext(ssl.SSLContext):
    """A context whose every new connection uses the newest files.

    Of what a caller changes on it only ``check_hostname`` counts.

    Arguments:
        protocol: ``ssl.PROTOCOL_TLS_SERVER`` or ``ssl.PROTOCOL_TLS_CLIENT``.
        newest: Gives a context of the newest files, which checks host names or does not.
    """

    def __new__(cls, protocol: int, *_: object) -> RenewedContext:
        return super().__new__(cls, protocol)

    def __init__(self, protocol: int, newest: Callable[[bool], ssl.SSLContext]) -> None:
        self._newest = newest

    def _current(self) -> ssl.SSLContext:
        return self._newest(self.check_hostname)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """As ``SSLContext.wrap_bio``; what asyncio calls for each connection."""
        return self._current().wrap_bio(*arguments, **options)

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        """As ``SSLContext.wrap_socket``."""
        return self._current().wrap_socket(*arguments, **options)


_CERTIFICATE = re.compile(
    rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.ASCII | re.DOTALL
)
_VERSION = 0xA0
_SHORT_YEAR = 0x17
"""UTCTime; the other kind of time has a year of four digits."""


class Validity(NamedTuple):
    """When a certificate begins and ends to be good, in seconds since 1970."""

    begins: float
    ends: float


def certificates(data: bytes) -> list[bytes]:
    """All certificates of a file in PEM, in DER. Also those that are indented, or begin behind
    another one in its last line, as ``cat`` leaves them.

    Raises:
        ValueError: one of them is none.
    """
    return [ssl.PEM_cert_to_DER_cert(found.decode("ascii")) for found in _CERTIFICATE.findall(data)]


def periods(data: bytes) -> list[Validity]:
    """Those of all certificates of a file in PEM.

    Raises:
        ValueError: one of them is none.
    """
    return list(map(_period, certificates(data)))


def _period(der: bytes) -> Validity:
    _, at, _ = _field(der, 0)  # the certificate
    _, at, _ = _field(der, at)  # what is signed of it
    kind, _, end = _field(der, at)
    if kind == _VERSION:
        _, _, end = _field(der, end)
    for _ in ("algorithm", "issuer"):  # behind the serial number
        _, _, end = _field(der, end)
    _, at, _ = _field(der, end)
    _, _, end = _field(der, at)
    return Validity(_time(der, at), _time(der, end))


def _field(der: bytes, at: int) -> tuple[int, int, int]:
    """The kind of the field at a place, where its content begins, and where that ends."""
    if at + 2 > len(der):
        raise ValueError("the certificate is cut off")
    kind, length, begin = der[at], der[at + 1], at + 2
    if length & 0x80:
        size = length & 0x7F
        length = int.from_bytes(der[begin : begin + size], "big")
        begin += size
    return kind, begin, begin + length


def _time(der: bytes, at: int) -> float:
    kind, begin, end = _field(der, at)
    form = "%y%m%d%H%M%SZ" if kind == _SHORT_YEAR else "%Y%m%d%H%M%SZ"
    found = datetime.strptime(der[begin:end].decode("ascii"), form)
    return found.replace(tzinfo=UTC).timestamp()
