"""The permissions of a client, from the DNS names or the common name of its certificate."""

import shlex
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from clusterconsensus.calls import Permission
from clusterconsensus.errors import DeniedError, SettingsError
from clusterconsensus.transport.tls import CLIENT_NAME, Tls, common_names_in, names_in
from clusterconsensus.util.printable import printable


class Identity(NamedTuple):
    """A client's common name and permissions."""

    name: str
    permissions: frozenset[Permission]

    def require(self, needed: frozenset[Permission]) -> None:
        """Raise ``DeniedError``, with the remedy, unless the client has these permissions."""
        if needed <= self.permissions:
            return
        missing = sorted(needed - self.permissions)
        names = " and ".join(CLIENT_NAME.format(permission=each) for each in missing)
        grant = f"{self.name or 'COMMON_NAME'}={'+'.join(sorted(needed | self.permissions))}"
        raise DeniedError(
            f"permission denied: the client lacks {' and '.join(missing)}; add the DNS name "
            f"{names} to its certificate, or start the member with --etcd-allow "
            f"{printable(shlex.quote(grant))} (EtcdFront: allow=)"
        )


class Access:
    """Determines the identity of each connection.

    Arguments:
        tls: The port's certificates. Without them, every client has every permission.
        allow: Additional permissions by common name.

    Raises:
        SettingsError: ``allow`` is invalid, or is given without TLS.
    """

    def __init__(self, tls: Tls | None, allow: Mapping[str, Iterable[str]]) -> None:
        if allow and tls is None:
            raise SettingsError("permissions by common name require TLS certificates")
        self._tls = tls
        self._allow: dict[str, frozenset[Permission]] = {}
        for name, permissions in allow.items():
            if not name:
                raise SettingsError("a common name must not be empty")
            try:
                self._allow[name] = frozenset(map(Permission, permissions))
            except ValueError:
                raise SettingsError(
                    f"the permissions of {name!r} must be a list of {', '.join(Permission)}; "
                    f"got {permissions!r}"
                ) from None

    def identify(self, certificate: Mapping[str, Any] | None) -> Identity:
        """Return the identity in a certificate that the TLS handshake has verified."""
        if self._tls is None:
            return Identity("", frozenset(Permission))
        common_names = common_names_in(certificate)
        # With several common names, it is unclear which one the CA has checked.
        name = common_names[0] if len(common_names) == 1 else ""
        granted = self._allow.get(name, frozenset())
        return Identity(name, self._tls.permissions(names_in(certificate)) | granted)
