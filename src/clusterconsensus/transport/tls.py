"""Mutual TLS authentication of members and clients, and the rules for plain text.

Both sides of a connection present a certificate signed by the cluster's certificate authority (CA).
Its roles are DNS names among the subject alternative names, which every TLS library can check:

- ``a.member.clusterconsensus.internal`` authenticates the member with the id ``a``;
- ``submit.client.clusterconsensus.internal`` lets a client submit changes; likewise ``read`` and
  ``admin`` (``calls.Permission``).

A certificate may have several such names. Host names and IP addresses in it are ignored, because a
member's identity does not depend on its location. ``.internal`` is reserved for private use, so no
public CA signs these names.

**For transport authors.** Call ``check_protection`` on every address before using it. Use the
object returned by ``for_members``, which does not load a new certificate that peers would reject.
With Python's ``ssl``, create ``server_context()`` and ``client_context()`` once; each new
connection uses the latest files. With another library, call ``pem()`` before each handshake and
detect changes with ``is``.

Pass *all* names of a certificate (``names_in``) to ``speaks_for`` for an incoming member, to
``name_shown`` for an outgoing connection, and to ``permissions`` for a client. A TLS library's own
name check is not enough, because it ignores case and accepts wildcards. Close every connection
within ``LONGEST_CONNECTION_SECONDS``.
"""

import os
import ssl
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property
from operator import attrgetter
from typing import Any

from clusterconsensus.calls import Permission
from clusterconsensus.errors import TransportError
from clusterconsensus.transport.address import is_local
from clusterconsensus.transport.certificate_files import (
    CERTIFICATE,
    KEY,
    FileReloader,
    Validity,
    authority_period,
    blocks,
    certificates,
    check_context_class,
    fault_in,
    logger,
    path_for_openssl,
    periods,
    read_pem,
    renewing_class,
)
from clusterconsensus.util.paths import settled
from clusterconsensus.util.printable import printable

CONNECTION_SECONDS = 3600.0
"""The age by which a TLS connection is replaced with a new one."""
LONGEST_CONNECTION_SECONDS = 2 * CONNECTION_SECONDS
"""The age at which a TLS connection is closed, so that expired or distrusted certificates lose
access.
"""
MEMBER_NAME = "{id}.member.clusterconsensus.internal"
CLIENT_NAME = "{permission}.client.clusterconsensus.internal"
EXPIRED = 10
"""X509_V_ERR_CERT_HAS_EXPIRED of OpenSSL."""
KEY_MISMATCH = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
"""OpenSSL's reasons for a key that does not match the certificate; the last for different types."""


@dataclass(frozen=True)
class Pem:
    """The content of the files of a ``Tls``."""

    certificate: bytes
    key: bytes
    authority: bytes


@dataclass(frozen=True)
class _Loaded:
    """The contents, SSL contexts and validity period loaded from one version of the files."""

    pem: Pem
    accepting: dict[tuple[str, ...], ssl.SSLContext]
    """Server contexts, by their ALPN protocols."""
    dialing: ssl.SSLContext
    """The client context that does not check the server's name."""
    dialing_by_name: ssl.SSLContext
    """The client context with ``check_hostname``."""
    period: Validity | None
    corrupt: list[int]
    """The positions of the CAs that were skipped, counted from 1."""


@dataclass(frozen=True, kw_only=True)
class Tls:
    """A mutual TLS configuration: the PEM files with the certificate, key and trusted CAs.

    The files may be replaced at any time, and the next handshake uses the new ones. Files that are
    unusable, or that peers would reject, are logged and ignored.

    Arguments:
        certificate: This process's certificate, followed by any intermediate certificates.
        key: Its private key, without a password.
        authority: The certificates of the trusted certificate authorities (CAs). No others are
            trusted.
        member_name: The template of the DNS name that authenticates the member ``{id}``. Change it
            if your CA cannot sign the default. It must be the same on all members.

    Raises:
        TransportError: ``member_name`` lacks ``{id}``, or also matches client names.
        SettingsError: a path is empty.
    """

    certificate: str | os.PathLike[str]
    key: str | os.PathLike[str]
    authority: str | os.PathLike[str]
    member_name: str = MEMBER_NAME
    _paths: tuple[str, str, str] = field(init=False, repr=False, compare=False)
    """The absolute paths of the files, unaffected by changes of the working directory."""
    _members: Callable[[], Iterable[str]] = field(init=False, repr=False, compare=False)
    """Returns the ids of the local members; see ``for_members``."""
    _allows_tls12: bool = field(default=False, init=False, repr=False, compare=False)
    _has_contexts: bool = field(default=False, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        paths = tuple(
            settled(getattr(self, what), f"the file for TLS ({what})")
            for what in ("certificate", "key", "authority")
        )
        object.__setattr__(self, "_paths", paths)
        object.__setattr__(self, "_members", tuple)
        before, found, after = self.member_name.partition("{id}")
        if not found:
            raise TransportError(f"the member_name {self.member_name!r} must contain {{id}}")
        for permission in Permission:
            name = CLIENT_NAME.format(permission=permission)
            if name.startswith(before) and name.endswith(after):
                raise TransportError(
                    f"the member_name {self.member_name!r} covers {name}, which is for clients"
                )

    @property
    def paths(self) -> tuple[str, str, str]:
        """The absolute paths of the certificate, the key and the authority."""
        return self._paths

    def for_members(self, ids: Callable[[], Iterable[str]], *, allow_tls12: bool = False) -> Tls:
        """Return a copy that checks reloaded certificates against the local members' ids.

        A new certificate that peers would reject is used only if they would also reject the current
        one, or if a CA was withdrawn.

        Arguments:
            ids: Returns the ids of the local members. It may be called in any thread.
            allow_tls12: Accept TLS 1.2 as well, for a port that serves third-party clients.
        """
        found = copy(self)
        for cached in ("_newest", "_protocols", "_has_contexts"):
            vars(found).pop(cached, None)
        vars(found)["_members"] = ids
        vars(found)["_allows_tls12"] = allow_tls12
        return found

    def name_of(self, member_id: str) -> str:
        """Return the DNS name that a member's certificate must contain."""
        return self.member_name.replace("{id}", member_id)

    def speaks_for(self, names: Iterable[str], member_id: str) -> bool:
        """Return whether a certificate with these names authenticates a member.

        The match is case-sensitive and does not expand wildcards.
        """
        return self.name_of(member_id) in names

    def name_shown(self, names: Iterable[str], member_id: str) -> str | None:
        """Return the certificate name that authenticates ``member_id``, or None.

        An empty id matches any member, because a joining member may know only an address.
        """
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
        """Return why peers would reject the local certificate for a member, or "".

        This runs an in-memory handshake between the two contexts, and so assumes that peers have
        the same CAs and ``member_name``.
        """
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        dialer = dialing.wrap_bio(to_client, to_server)
        sides = (dialer, accepting.wrap_bio(to_server, to_client, server_side=True))
        for side in (*sides, *sides):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                return f"verification against the configured CA failed: {reason_of(error)}"
        names = names_in(dialer.getpeercert())
        if self.speaks_for(names, member_id):
            return ""
        present = printable(", ".join(sorted(names)), 200) or "no DNS name"
        return f"it must have the name {self.name_of(member_id)}, but has {present}"

    def permissions(self, names: Iterable[str]) -> frozenset[Permission]:
        """Return the permissions granted by a client certificate with these names."""
        present = frozenset(names)
        return frozenset(
            permission
            for permission in Permission
            if CLIENT_NAME.format(permission=permission) in present
        )

    def server_context(self, protocols: Sequence[str] = ()) -> ssl.SSLContext:
        """Return an SSL context for incoming connections. Create it once; it reloads the files.

        Arguments:
            protocols: The ALPN protocols to offer, in order of preference.

        Raises:
            TransportError: a file is unreadable or invalid.
        """
        offered = tuple(protocols)
        context = self._renewing(ssl.PROTOCOL_TLS_SERVER, lambda _: self._accepting(offered))
        self._configure(context, offered)
        self._accepting(offered)
        return context

    def client_context(self) -> ssl.SSLContext:
        """Return an SSL context for outgoing connections. Create it once; it reloads the files.

        The caller must verify the peer with ``name_shown``. Pass
        ``server_hostname=tls.name_of(id)`` for an additional early check, or else set
        ``check_hostname`` to False.

        Raises:
            TransportError: as for ``server_context``.
        """
        context = self._renewing(ssl.PROTOCOL_TLS_CLIENT, self._dialing)
        self._configure(context)
        return context

    def pem(self) -> Pem:
        """Return the files' contents, as the same object until they are reloaded. Thread-safe.

        Raises:
            TransportError: as for ``server_context``, and only at the first call.
        """
        return self._newest.get().pem

    def period(self) -> Validity | None:
        """Return the validity period of the certificate that expires first, or None if unreadable.

        The local certificate, its intermediates and the CA that issued them are considered.
        """
        try:
            return self._newest.get().period
        except TransportError:
            return None

    def expired(self) -> str:
        """Return an error message suffix if the local certificate has expired, otherwise "".

        A peer that rejects the certificate disconnects without giving a reason.
        """
        period = self.period()
        if period is None or period.ends > time.time():
            return ""
        return f"; the certificate {self.certificate} has expired"

    def _renewing(self, protocol: int, newest: Callable[[bool], ssl.SSLContext]) -> ssl.SSLContext:
        """Return a context for connections. Callers of ``pem`` alone need none of these checks."""
        base: type = ssl.SSLContext
        check_context_class(base)
        check_context_class(type(self._newest.get().dialing))
        vars(self)["_has_contexts"] = True
        return renewing_class(base)(protocol, newest)

    def _accepting(self, protocols: tuple[str, ...]) -> ssl.SSLContext:
        """Return the latest server context for these ALPN protocols."""
        cached = self._newest.get().accepting
        if protocols not in cached:  # the first listener with these protocols
            self._protocols.add(protocols)
            cached[protocols] = self._new_context(ssl.PROTOCOL_TLS_SERVER, protocols)
        return cached[protocols]

    def _dialing(self, check_hostname: bool) -> ssl.SSLContext:
        """Return the latest client context with this setting."""
        loaded = self._newest.get()
        return loaded.dialing_by_name if check_hostname else loaded.dialing

    @cached_property
    def _protocols(self) -> set[tuple[str, ...]]:
        """The ALPN protocol lists in use by listeners."""
        return {()}

    @cached_property
    def _newest(self) -> FileReloader[_Loaded]:
        """The reloader shared by all contexts, so that they agree and errors are logged once."""
        return FileReloader(self._paths, self._read, self._check_reloaded)

    def _check_reloaded(self, new: _Loaded, used: _Loaded) -> None:
        """Verify reloaded files as peers would, and log any rejection.

        Raises:
            TransportError: peers would reject the new certificate but accept the current one, or
                a CA has become corrupt.
        """
        if len(new.corrupt) > len(used.corrupt):
            raise TransportError(f"{self._paths[2]} has a truncated or corrupt certificate")
        refusals = self._refusals(new)
        trusted = set(certificates(new.pem.authority))
        # Keeping the old certificate also keeps its CAs, so never do that if one was withdrawn.
        if refusals and trusted.issuperset(certificates(used.pem.authority)):
            known = self._refusals(used)
            for member_id, message in refusals.items():
                if member_id not in known:
                    raise TransportError(message)
        for message in refusals.values():
            logger.error("%s", printable(message))

    def _refusals(self, loaded: _Loaded) -> dict[str, str]:
        """Return an error message for each local member that peers would reject, by id."""
        found = {}
        for member_id in sorted(set(self._members())):
            if why := self.why_refused(member_id, loaded.accepting[()], loaded.dialing):
                found[member_id] = (
                    f"{member_id}: other members will refuse the certificate {self.certificate}: "
                    f"{why}"
                )
        return found

    def _read(self) -> _Loaded:
        """Read the files, and create all contexts from them. Skip and log a corrupt CA."""
        accepting = {
            protocols: self._new_context(ssl.PROTOCOL_TLS_SERVER, protocols)
            for protocols in tuple(self._protocols)
        }
        dialing = self._new_context(ssl.PROTOCOL_TLS_CLIENT)
        dialing.check_hostname = False
        dialing_by_name = self._new_context(ssl.PROTOCOL_TLS_CLIENT)
        try:
            certificate, key, authority = map(read_pem, self._paths)
        except OSError as error:
            raise TransportError(f"the files for TLS cannot be read: {error}") from error
        usable, corrupt = _load_skipped_cas(dialing, authority)
        for position in corrupt:
            text = "%s: certificate %d is not trusted, because it is truncated or corrupt"
            logger.warning(text, printable(self._paths[2]), position)
        found = "".join(map(ssl.DER_cert_to_PEM_cert, usable)).encode()
        pem = Pem(certificate, key, found or authority)
        return _Loaded(pem, accepting, dialing, dialing_by_name, _period_of(pem), corrupt)

    def _new_context(self, protocol: int, protocols: tuple[str, ...] = ()) -> ssl.SSLContext:
        if self._has_contexts:
            check_context_class(ssl.SSLContext)
        context = ssl.SSLContext(protocol)
        self._configure(context, protocols)
        return context

    def _configure(self, context: ssl.SSLContext, protocols: tuple[str, ...] = ()) -> None:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        # Allow an intermediate CA as the trust anchor, without trusting its issuer.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if context.protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # a resumed session would skip certificate verification
            if self._allows_tls12:
                context.minimum_version = ssl.TLSVersion.TLSv1_2
                context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
                context.set_ciphers("@SECLEVEL=2:ECDHE+AESGCM:ECDHE+CHACHA20")
        if protocols:
            context.set_alpn_protocols(list(protocols))
        self._load_files(context)

    def _load_files(self, context: ssl.SSLContext) -> None:
        certificate, key, authority = self._paths
        suspects: tuple[tuple[str, str], ...] = ((certificate, CERTIFICATE), (key, KEY))
        try:
            with (
                path_for_openssl(certificate, read_pem(certificate)) as certificate_path,
                path_for_openssl(key, read_pem(key)) as key_path,
            ):
                # The empty password stops OpenSSL from prompting on the terminal.
                context.load_cert_chain(certificate_path, key_path, password="")
            suspects = ((authority, CERTIFICATE),)
            data = read_pem(authority)
            try:
                with path_for_openssl(authority, data) as authority_path:
                    context.load_verify_locations(authority_path)
            except ssl.SSLError:
                if not _load_skipped_cas(context, data)[0]:
                    raise
            else:
                _load_skipped_cas(context, data)
        except (OSError, ValueError) as error:
            raise _unusable_error(suspects, error) from error


def _unusable_error(suspects: Sequence[tuple[str, str]], error: Exception) -> TransportError:
    for path, wanted in suspects:
        if fault := fault_in(path, wanted):
            return TransportError(f"{path} cannot be used for TLS: {fault}")
    files = " with the key ".join(path for path, _ in suspects)
    fault = str(error)
    if isinstance(error, ssl.SSLError) and error.reason in KEY_MISMATCH:
        fault = (
            "the key does not match the first certificate in the file; this process's "
            "certificate must come first, followed by any CA certificates"
        )
    return TransportError(f"{files} cannot be used for TLS: {fault}")


def _load_skipped_cas(context: ssl.SSLContext, data: bytes) -> tuple[list[bytes], list[int]]:
    """Load the CAs that OpenSSL has skipped, such as indented ones.

    Returns:
        All usable certificates as DER, and the positions of the others, counted from 1.
    """
    usable = []
    corrupt = []
    loaded = set()
    with suppress(NotImplementedError):  # truststore does not list them
        loaded = set(context.get_ca_certs(binary_form=True))
    for position, der in enumerate(blocks(data), 1):
        try:
            if der not in loaded:
                context.load_verify_locations(cadata=der)
            usable.append(der)
        except ssl.SSLError, ValueError:
            corrupt.append(position)
    return usable, corrupt


def _period_of(pem: Pem) -> Validity | None:
    try:
        authority = authority_period(pem.certificate, pem.authority)
        return min((*periods(pem.certificate), authority), key=attrgetter("ends"))
    except ValueError:
        return None


def reason_of(error: ssl.SSLError) -> str:
    """Return a human-readable reason for a failed TLS handshake."""
    if error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST"):
        return "the peer uses plain text"
    if error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return "the peer sent no certificate"
    return str(error)


def has_expired(error: Exception | None) -> bool:
    """Return whether a handshake failed because the peer's certificate has expired."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == EXPIRED


def names_in(certificate: Mapping[str, Any] | None) -> frozenset[str]:
    """Return the DNS names in a certificate from ``SSLObject.getpeercert()``."""
    names = (certificate or {}).get("subjectAltName", ())
    return frozenset(name for kind, name in names if kind == "DNS")


def caller_in(common_names: Iterable[str], names: Iterable[str]) -> str:
    """Return a client's identity: its certificate's common name, or else all its DNS names.

    The common name stays the same when a certificate is renewed or its permissions change.
    """
    return next(iter(common_names), "") or " ".join(sorted(names))


def common_names_in(certificate: Mapping[str, Any] | None) -> list[str]:
    """Return the common names in a certificate from ``SSLObject.getpeercert()``."""
    subject = (certificate or {}).get("subject", ())
    return [value for part in subject for kind, value in part if kind == "commonName"]


def period_in(certificate: Mapping[str, Any]) -> Validity:
    """Return the validity period of a certificate from ``SSLObject.getpeercert()``.

    Raises:
        ValueError: a date is malformed.
    """
    seconds = ssl.cert_time_to_seconds
    return Validity(seconds(certificate["notBefore"]), seconds(certificate["notAfter"]))


def check_protection(address: str, tls: Tls | None, *, plain_text: bool) -> None:
    """Reject a non-loopback address unless TLS is configured or plain text is explicitly allowed.

    Arguments:
        address: A listen or member address. No DNS lookup is made; ``localhost`` is the only name
            that counts as loopback.
        tls: The transport's TLS configuration, if any.
        plain_text: Whether the user explicitly allowed plain text.

    Raises:
        TransportError: the address is unprotected, or both ``tls`` and ``plain_text`` are set.
    """
    if tls is not None:
        if plain_text:
            raise TransportError("a transport must have either tls or plain_text=True, not both")
        return
    if is_local(address) or plain_text:
        return
    raise TransportError(
        f"{address} is not a loopback address, and without TLS anyone who can connect can read "
        "and change everything: give the transport tls=Tls(...), or plain_text=True if the "
        "network is trusted"
    )


def check_beside_tls(listener: str, address: str, tls: Tls | None, *, plain_text: bool) -> None:
    """Raise ``TransportError`` if a listener would silently bypass its member's certificates."""
    if tls is None and not plain_text:
        raise TransportError(
            f"the member requires certificates, but its listener at {address} would give every "
            f"user of this host full access: pass the member's tls= to {listener} too, or "
            "plain_text=True to allow that access"
        )
