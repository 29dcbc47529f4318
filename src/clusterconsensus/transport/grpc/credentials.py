"""Mutual TLS for gRPC: reloading credentials and authenticating callers.

gRPC's check of the server name ignores case and accepts wildcards. The names that ``probe`` reads
from a peer's certificate are therefore also checked with the exact match of ``Tls.speaks_for``.
"""

from functools import lru_cache
from typing import NamedTuple

import grpc

from clusterconsensus.transport.certificate_files import Validity, periods
from clusterconsensus.transport.tls import Pem, Tls, caller_in

type Context = "grpc.aio.ServicerContext[bytes, bytes]"
"""The per-call context that gRPC passes to a server method."""


def names_of(context: Context) -> frozenset[str]:
    """Return the DNS names in the caller's certificate."""
    return frozenset(name.decode() for name in context.auth_context().get("peer_dns", ()))


def caller_of(context: Context) -> str:
    """Return the identity in the caller's certificate (``tls.caller_in``), or "" without TLS."""
    common = context.auth_context().get("x509_common_name", ())
    return caller_in((name.decode(errors="replace") for name in common), names_of(context))


def period_of(context: Context) -> Validity | None:
    """Return the validity period of the caller's certificate, or None if it is unreadable."""
    return _first_period(b"".join(context.auth_context().get("x509_pem_cert", ())))


@lru_cache(maxsize=64)  # gRPC reports no connections, so this runs for each call
def _first_period(pem: bytes) -> Validity | None:
    try:
        return next(iter(periods(pem)), None)
    except ValueError:
        return None


class Identity(NamedTuple):
    """The result of authenticating a caller as a member."""

    is_accepted: bool
    proven_id: str | None
    """The member id that was checked against the certificate, or None without TLS."""


async def demand_member(tls: Tls | None, context: Context) -> None:
    """Abort a call, before reading its request, unless the caller has a member certificate."""
    if tls is not None and tls.name_shown(names_of(context), "") is None:
        reason = "the certificate is not a member certificate"
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)


def identify(tls: Tls | None, context: Context, member_id: str) -> Identity:
    """Check the member id that a caller claims against its certificate."""
    if tls is None:
        return Identity(True, None)
    return Identity(tls.speaks_for(names_of(context), member_id), member_id)


def server_credentials(tls: Tls) -> grpc.ServerCredentials:
    """Return server credentials that use the latest files for each new connection.

    Raises:
        TransportError: a file is unreadable or invalid.
    """
    used = tls.pem()

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        """Return the new configuration if the files changed, else None. Runs in a gRPC thread."""
        nonlocal used
        newest = tls.pem()
        if newest is used:
            return None
        used = newest
        return _configuration(newest)

    return grpc.dynamic_ssl_server_credentials(
        _configuration(used),
        renewed,  # type: ignore[arg-type]  # None is allowed, says its documentation
        require_client_authentication=True,
    )


def _configuration(pem: Pem) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(pem.key, pem.certificate)], root_certificates=pem.authority
    )


def channel_credentials(tls: Tls) -> grpc.ChannelCredentials:
    """Return client credentials for one connection, from the latest files."""
    pem = tls.pem()
    return grpc.ssl_channel_credentials(pem.authority, pem.key, pem.certificate)
