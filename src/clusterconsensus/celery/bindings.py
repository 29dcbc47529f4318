"""The stored bindings, from which a sender learns the queues of an exchange."""

import re
from urllib.parse import quote

import msgspec

from clusterconsensus.celery.stores import StoreAccess
from clusterconsensus.store.base_store import BaseStore

CONTROL_SUFFIX = ".pidbox"
"""The end of the names of the exchanges for control commands and their replies."""

ANY_ROUTING_KEY = ".*"
"""The pattern of a binding to a fanout exchange."""

_NO_ROUTING_KEY = "(?!)"
"""The start of a marker's pattern, which keeps it from matching."""

_WILDCARDS = {r".*?[^\.]": "*", r"[^\.]+": "*", ".*?": "#"}
"""The expressions into which the versions of Kombu translate the wildcards of a topic."""


class Binding(msgspec.Struct, frozen=True, omit_defaults=True):
    """A queue that gets an exchange's messages whose routing keys match a regular expression."""

    exchange: str
    queue: str
    pattern: str
    is_listener: bool
    """Whether the queue exists only in its consumer's memory; see ``broadcasts``."""
    expires_seconds: float = 0
    """How long the binding outlasts its queue's last use, or 0; see ``expiring_queues``."""

    @property
    def is_marker(self) -> bool:
        """Whether this only records that its queue expires, and routes no message."""
        return self.pattern.startswith(_NO_ROUTING_KEY)

    @property
    def marker(self) -> Binding:
        """The marker of this binding."""
        return msgspec.structs.replace(self, pattern=_NO_ROUTING_KEY + self.pattern)

    @property
    def unmarked(self) -> Binding:
        """The binding of this marker, or else this binding itself."""
        return msgspec.structs.replace(self, pattern=self.pattern.removeprefix(_NO_ROUTING_KEY))

    @property
    def receives_commands(self) -> bool:
        """Whether this is the binding through which a worker gets control commands."""
        # Commands use a fanout exchange, whereas their replies use a direct one.
        return self.exchange.endswith(CONTROL_SUFFIX) and self.pattern == ANY_ROUTING_KEY

    @property
    def routing_key(self) -> str:
        """The routing key from which the pattern was made. It is empty for a fanout exchange."""
        if self.pattern == ANY_ROUTING_KEY:
            return ""
        escaped = self.pattern
        if escaped.startswith("^"):  # only the pattern of a topic has anchors
            escaped = escaped[1:-1]
            for expression, wildcard in _WILDCARDS.items():
                escaped = escaped.replace(expression, wildcard)
        return re.sub(r"\\(.)", r"\1", escaped, flags=re.DOTALL)  # reverses ``re.escape``

    def key(self, access: StoreAccess) -> str:
        """Return the key under which the binding is stored."""
        prefix = _prefix_of_exchange(access, self.exchange)
        return f"{prefix}{quote(self.queue, safe='')}/{quote(self.pattern)}"

    def has_route_of(self, other: Binding) -> bool:
        """Return whether two bindings lead the same messages to the same queue."""
        route = (self.exchange, self.queue, self.pattern)
        return route == (other.exchange, other.queue, other.pattern)

    def matches(self, routing_key: str) -> bool:
        """Return whether the queue gets the messages with this routing key."""
        return re.fullmatch(self.pattern, routing_key, re.DOTALL) is not None


def without_markers(bindings: list[Binding]) -> list[Binding]:
    """Return the bindings that route messages. One that has several keys appears once."""
    return list(dict.fromkeys(each for each in bindings if not each.is_marker))


async def read_bindings(store: BaseStore, access: StoreAccess, exchange: str) -> list[Binding]:
    """Return the bindings of an exchange."""
    return await _read_range(store, _prefix_of_exchange(access, exchange))


async def read_all_bindings(store: BaseStore, access: StoreAccess) -> list[Binding]:
    """Return the bindings of all exchanges."""
    return await _read_range(store, f"{access.key_prefix}bindings/")


async def _read_range(store: BaseStore, prefix: str) -> list[Binding]:
    found = await store.range(prefix)
    return [msgspec.json.decode(kv.value, type=Binding) for kv in found.kvs]


def _prefix_of_exchange(access: StoreAccess, exchange: str) -> str:
    return f"{access.key_prefix}bindings/{quote(exchange, safe='')}/"
