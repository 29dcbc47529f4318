"""The record of the expiring certificates that clients have presented to one member.

A member cannot know whether an absent client is retired, or was renewed and now uses another
member. It therefore reports only certificates that were due for renewal when it saw them, and only
for about a day. Clients that are still connected present theirs again within two hours.
"""

import math
import time
from operator import itemgetter

from clusterconsensus.transport.certificate_files import Validity
from clusterconsensus.transport.expiry import DAY_SECONDS, is_due
from clusterconsensus.transport.tls import LONGEST_CONNECTION_SECONDS
from clusterconsensus.util.printable import printable

MAX_CERTIFICATES = 256
MAX_REPORTED = 10
MAX_NAME_CHARACTERS = 128
REPORT_SECONDS = DAY_SECONDS + 3600
"""How long a certificate is reported after its last use. This covers a client that runs daily."""


class ClientCertificates:
    """A bounded table of the clients' certificates."""

    def __init__(self) -> None:
        self._reported_until: dict[tuple[str, float], float] = {}
        """By the client's name and the certificate's expiry; 0 if it was not due."""

    def note(self, client: str, period: Validity) -> None:
        """Record that a client has presented a verified certificate."""
        name = printable(client, MAX_NAME_CHARACTERS)
        now = time.time()
        table = self._reported_until
        if (name, period.ends) not in table:
            for renewed in [key for key in table if key[0] == name and key[1] < period.ends]:
                del table[renewed]
            if len(table) >= MAX_CERTIFICATES:
                # The least urgent goes: one that is not reported, or else the last to expire.
                del table[max(table, key=lambda key: key[1] if table[key] > now else math.inf)]
        until = 0.0
        if is_due(period.ends - now, period.ends - period.begins):
            # Hosts that share a name are renewed one by one, so the old certificate may return.
            has_successor = any(other == name and ends > period.ends for other, ends in table)
            until = now + (LONGEST_CONNECTION_SECONDS if has_successor else REPORT_SECONDS)
        table[name, period.ends] = until

    def expiring(self) -> dict[str, float]:
        """Return ``Status.expiring_clients``."""
        now = time.time()
        found = dict[str, float]()
        reported = [key for key, until in self._reported_until.copy().items() if until > now]
        for name, ends in sorted(reported, key=itemgetter(1)):
            if len(found) < MAX_REPORTED:
                found.setdefault(name, ends)
        return found
