"""Mutual TLS: who a certificate speaks for. And where plain text is allowed.

Both sides of every connection show a certificate that the cluster's own authority has signed. What
it may do stands in its subject alternative names, as DNS names, because every TLS library can check
those:

- ``a.member.clusterconsensus.internal`` speaks for the member with the id ``a``, and for no other;
- ``submit.client.clusterconsensus.internal`` lets a client have changes applied; likewise ``read``
  and ``admin`` (``calls.Permission``).

A certificate may have several. Host names and addresses in it mean nothing here: a member is who it
is wherever it runs (I5). ``.internal`` is reserved for private use, so no public authority signs
such names.

**For transports.** Each asks ``check_protection`` for every address before it uses it. One on
Python's ``ssl`` makes ``server_context()`` and ``client_context()`` once and keeps them: each new
connection gets the newest files by itself. One on another library takes ``pem()`` before each
handshake and compares by ``is``. Both ask what ``for_members`` returns: it takes no new certificate
that others would refuse. Whom a certificate speaks for is asked of ``speaks_for`` where it came in,
of ``name_shown`` where it was dialed, and of ``permissions`` for a client; with *all* its names
(``names_in``). A TLS library's own check of a name is not enough: it takes ``A`` for ``a``, and
``*.member...`` for everybody. No connection should live on for ``LONGEST_CONNECTION_SECONDS``.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property
from operator import attrgetter
from pathlib import Path
from typing import Any

from clusterconsensus.calls import Permission
from clusterconsensus.errors import TransportError
from clusterconsensus.paths import settled
from clusterconsensus.printable import printable
from clusterconsensus.transport.address import is_local
from clusterconsensus.transport.certificate_files import (
    CERTIFICATE,
    KEY,
    FileReloader,
    RenewedContext,
    Validity,
    certificates,
    fault_in,
    logger,
    periods,
)

CONNECTION_SECONDS = 3600.0
"""A connection is replaced after at most this long."""
LONGEST_CONNECTION_SECONDS = 2 * CONNECTION_SECONDS
"""One that was not is ended after this long: so a certificate that has ended, or whose authority is
believed no more, does not live on in it."""
MEMBER_NAME = "{id}.member.clusterconsensus.internal"
CLIENT_NAME = "{permission}.client.clusterconsensus.internal"
EXPIRED = 10
"""X509_V_ERR_CERT_HAS_EXPIRED of OpenSSL."""
ANOTHER_KEY = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
"""What OpenSSL says of a key that is not the certificate's; the last one where the kinds differ."""


@dataclass(frozen=True)
class Pem:
    """The content of the files of a ``Tls``."""

    certificate: bytes
    key: bytes
    authority: bytes


@dataclass(frozen=True)
class _Held:
    """All that is made of one state of the files."""

    pem: Pem
    accepting: dict[tuple[str, ...], ssl.SSLContext]
    """By the protocols that clients may choose from."""
    dialing: dict[bool, ssl.SSLContext]
    """By whether they check host names."""
    period: Validity | None


@dataclass(frozen=True, kw_only=True)
class Tls:
    """The files of one process, in PEM. They may be replaced at any time: the next handshake uses
    the new ones. Files that cannot be used, or by which others would refuse this member, are logged
    and change nothing.

    Arguments:
        certificate: This process's certificate, with those between it and the authority behind it.
        key: Its private key, without a password.
        authority: The certificates of the authorities that are believed, and of no others.
        member_name: The name in a certificate that speaks for the member ``{id}``. For an authority
            that cannot sign the usual name; equal on all members.

    Raises:
        TransportError: ``member_name`` does not tell members apart, or not from clients.
        SettingsError: a path is empty.
    """

    certificate: str | os.PathLike[str]
    key: str | os.PathLike[str]
    authority: str | os.PathLike[str]
    member_name: str = MEMBER_NAME
    _paths: tuple[str, str, str] = field(init=False, repr=False, compare=False)
    """Where the files are, whatever becomes of the working directory."""
    _members: Callable[[], Iterable[str]] = field(init=False, repr=False, compare=False)
    """See ``for_members``."""
    _allows_tls12: bool = field(default=False, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        paths = tuple(
            settled(getattr(self, what), f"the file for TLS ({what})")
            for what in ("certificate", "key", "authority")
        )
        object.__setattr__(self, "_paths", paths)
        object.__setattr__(self, "_members", tuple)
        before, found, after = self.member_name.partition("{id}")
        if not found:
            raise TransportError(f"the member_name {self.member_name!r} has no {{id}} in it")
        for permission in Permission:
            name = CLIENT_NAME.format(permission=permission)
            if name.startswith(before) and name.endswith(after):
                raise TransportError(
                    f"the member_name {self.member_name!r} covers {name}, which is for clients"
                )

    def for_members(self, ids: Callable[[], Iterable[str]], *, allow_tls12: bool = False) -> Tls:
        """The same files, for a process that others are to take for members: a new certificate that
        they would refuse is used only if they would refuse the former one, too.

        Arguments:
            ids: Tells the ids of these members; called in any thread.
            allow_tls12: Accept TLS 1.2 as well, for a port that serves third-party clients.
        """
        found = copy(self)
        for made in ("_newest", "_protocols"):
            vars(found).pop(made, None)
        vars(found)["_members"] = ids
        vars(found)["_allows_tls12"] = allow_tls12
        return found

    def name_of(self, member_id: str) -> str:
        """The name that the certificate of a member must have."""
        return self.member_name.replace("{id}", member_id)

    def speaks_for(self, names: Iterable[str], member_id: str) -> bool:
        """Whether a certificate with these names may speak for a member. Exact: letter case counts,
        and a ``*`` stands for itself."""
        return self.name_of(member_id) in names

    def name_shown(self, names: Iterable[str], member_id: str) -> str | None:
        """The name by which a certificate speaks for the member that a dialer means, if it has one.
        An empty id means any member: whoever wants to join may know an address alone (I1)."""
        if member_id:
            return self.name_of(member_id) if self.speaks_for(names, member_id) else None
        before, _, after = self.member_name.partition("{id}")
        for name in sorted(names):
            if name.startswith(before) and name.endswith(after) and self.name_of("") != name:
                return name
        return None

    def why_refused(
        self, member_id: str, accepting: ssl.SSLContext, dialing: ssl.SSLContext
    ) -> str:
        """Why other members, with the same authority and ``member_name``, would not take this
        process for the member; empty if they would. Its own two contexts shake hands to find out.
        """
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        dialer = dialing.wrap_bio(back, there)
        sides = (dialer, accepting.wrap_bio(there, back, server_side=True))
        for side in (*sides, *sides):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                return f"with its own authority it is refused: {reason_of(error)}"
        names = names_in(dialer.getpeercert())
        if self.speaks_for(names, member_id):
            return ""
        held = printable(", ".join(sorted(names)), 200) or "no DNS name"
        return f"it should have the name {self.name_of(member_id)}, and has {held}"

    def permissions(self, names: Iterable[str]) -> frozenset[Permission]:
        """What a client with a certificate of these names may do."""
        held = frozenset(names)
        return frozenset(
            permission
            for permission in Permission
            if CLIENT_NAME.format(permission=permission) in held
        )

    def server_context(self, protocols: Sequence[str] = ()) -> ssl.SSLContext:
        """For connections that are accepted, now and later: make it once.

        Arguments:
            protocols: What clients may choose from, by ALPN's names, the preferred one first.

        Raises:
            TransportError: a file cannot be read or is not what it should be.
        """
        chosen = tuple(protocols)
        context = RenewedContext(ssl.PROTOCOL_TLS_SERVER, lambda _: self._accepting(chosen))
        self._fill(context, chosen)
        self._accepting(chosen)
        return context

    def client_context(self) -> ssl.SSLContext:
        """For connections that are dialed, now and later: make it once. The caller checks whom it
        has reached (``name_shown``); ``server_hostname=tls.name_of(id)`` may do so before. Without
        a ``server_hostname`` set ``check_hostname`` to False.

        Raises:
            TransportError: as for ``server_context``.
        """
        context = RenewedContext(
            ssl.PROTOCOL_TLS_CLIENT, lambda checks: self._newest.get().dialing[checks]
        )
        self._fill(context)
        self._newest.get()
        return context

    def pem(self) -> Pem:
        """What the files hold; the same object until they were replaced. Safe in any thread.

        Raises:
            TransportError: as for ``server_context``, and only at the first call.
        """
        return self._newest.get().pem

    def period(self) -> Validity | None:
        """When what this process shows begins and ends to be good: its certificate, those between
        it and the authority, and the newest of the authorities. None where that cannot be read."""
        try:
            return self._newest.get().period
        except TransportError:
            return None

    def expired(self) -> str:
        """That this certificate has expired, to follow the reason of a failure: whoever refuses it
        hangs up without a word. Empty while it is good."""
        period = self.period()
        if period is None or period.ends > time.time():
            return ""
        return f"; the certificate {self.certificate} has expired"

    def _accepting(self, protocols: tuple[str, ...]) -> ssl.SSLContext:
        """The newest context for connections that are accepted."""
        made = self._newest.get().accepting
        if protocols not in made:  # the first listener with these
            self._protocols.add(protocols)
            made[protocols] = self._make(ssl.PROTOCOL_TLS_SERVER, protocols)
        return made[protocols]

    @cached_property
    def _protocols(self) -> set[tuple[str, ...]]:
        """What the listeners let their clients choose from."""
        return {()}

    @cached_property
    def _newest(self) -> FileReloader[_Held]:
        """One for all users, so that they agree on what is used, and a fault is told once."""
        return FileReloader(self._paths, self._read, self._compare)

    def _compare(self, new: _Held, used: _Held) -> None:
        """Examine new files as others will, and tell what they will say.

        Raises:
            TransportError: they will refuse the new certificate, and not the one in use.
        """
        refusals = self._refusals(new)
        believed = set(certificates(new.pem.authority))
        # With the former certificate stay its authorities, and one that was withdrawn must not.
        if refusals and believed.issuperset(certificates(used.pem.authority)):
            known = self._refusals(used)
            for member_id, told in refusals.items():
                if member_id not in known:
                    raise TransportError(told)
        for told in refusals.values():
            logger.error("%s", printable(told))

    def _refusals(self, held: _Held) -> dict[str, str]:
        """What is to be told of the members that others will refuse with these files, by id."""
        found = {}
        for member_id in sorted(set(self._members())):
            if why := self.why_refused(member_id, held.accepting[()], held.dialing[False]):
                found[member_id] = (
                    f"{member_id}: other members will refuse the certificate {self.certificate}: "
                    f"{why}"
                )
        return found

    def _read(self) -> _Held:
        accepting = {
            protocols: self._make(ssl.PROTOCOL_TLS_SERVER, protocols)
            for protocols in tuple(self._protocols)
        }
        dialing = {checks: self._make(ssl.PROTOCOL_TLS_CLIENT) for checks in (False, True)}
        dialing[False].check_hostname = False
        try:
            certificate, key, authority = (Path(path).read_bytes() for path in self._paths)
            found = "".join(map(ssl.DER_cert_to_PEM_cert, certificates(authority))).encode()
        except (OSError, ValueError) as error:
            raise TransportError(f"the files for TLS cannot be read: {error}") from error
        pem = Pem(certificate, key, found or authority)
        return _Held(pem, accepting, dialing, _period_of(pem))

    def _make(self, protocol: int, protocols: tuple[str, ...] = ()) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        self._fill(context, protocols)
        return context

    def _fill(self, context: ssl.SSLContext, protocols: tuple[str, ...] = ()) -> None:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        # The authority may itself be signed by another, which then is not believed.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if context.protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # who resumes a session would not be examined again
            if self._allows_tls12:
                context.minimum_version = ssl.TLSVersion.TLSv1_2
                context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
                context.set_ciphers("@SECLEVEL=2:ECDHE+AESGCM:ECDHE+CHACHA20")
        if protocols:
            context.set_alpn_protocols(list(protocols))
        certificate, key, authority = self._paths
        read: tuple[tuple[str, str], ...] = ((certificate, CERTIFICATE), (key, KEY))
        try:
            # Without a password the library would ask for one on the terminal.
            context.load_cert_chain(certificate, key, password="")
            read = ((authority, CERTIFICATE),)
            try:
                context.load_verify_locations(authority)
            except ssl.SSLError:
                if not (found := certificates(Path(authority).read_bytes())):
                    raise
                context.load_verify_locations(cadata=b"".join(found))
        except (OSError, ValueError) as error:
            for path, wanted in read:
                if fault := fault_in(path, wanted):
                    raise TransportError(f"{path} cannot be used for TLS: {fault}") from error
            files = " with the key ".join(path for path, _ in read)
            fault = str(error)
            if isinstance(error, ssl.SSLError) and error.reason in ANOTHER_KEY:
                fault = (
                    "the key is not that of the first certificate in the file; this process's own "
                    "must come first, and those of authorities behind it"
                )
            raise TransportError(f"{files} cannot be used for TLS: {fault}") from error


def _period_of(pem: Pem) -> Validity | None:
    ends = attrgetter("ends")
    try:
        newest = max(periods(pem.authority), key=ends)
        return min((*periods(pem.certificate), newest), key=ends)
    except ValueError:
        return None


def reason_of(error: ssl.SSLError) -> str:
    """Why a handshake failed, for people."""
    if error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST"):
        return "the other side speaks plain text"
    return str(error)


def has_expired(error: Exception | None) -> bool:
    """Whether a handshake failed because the other side's certificate has expired."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == EXPIRED


def names_in(certificate: Mapping[str, Any] | None) -> frozenset[str]:
    """The DNS names in a peer's certificate, as ``SSLObject.getpeercert()`` returns it."""
    names = (certificate or {}).get("subjectAltName", ())
    return frozenset(name for kind, name in names if kind == "DNS")


def caller_in(common_names: Iterable[str], names: Iterable[str]) -> str:
    """Who a client is, by its certificate: the common name, which stays when the certificate is
    renewed or gets other permissions; without one all DNS names."""
    return next(iter(common_names), "") or " ".join(sorted(names))


def common_names_in(certificate: Mapping[str, Any] | None) -> list[str]:
    """The common names in a peer's certificate, as ``SSLObject.getpeercert()`` returns it."""
    subject = (certificate or {}).get("subject", ())
    return [value for part in subject for kind, value in part if kind == "commonName"]


def check_protection(address: str, tls: Tls | None, *, plain_text: bool) -> None:
    """Refuse to send plain text over a network unless that was asked for.

    Arguments:
        address: ``host:port``, where a transport listens or where a member is reached. No name is
            looked up; only ``localhost`` is known to be loopback.
        tls: What the transport was given.
        plain_text: Whether the user has asked for plain text by name.

    Raises:
        TransportError: it says what to do.
    """
    if tls is not None:
        if plain_text:
            raise TransportError("a transport has either tls or plain_text=True, not both")
        return
    if is_local(address) or plain_text:
        return
    raise TransportError(
        f"{address} is not a loopback address, and without TLS whoever reaches it can read and "
        "change everything: give the transport tls=Tls(...), or plain_text=True if the network "
        "itself keeps strangers out"
    )
