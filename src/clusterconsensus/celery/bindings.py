"""The stored bindings, from which a sender learns the queues of an exchange."""

import re
from urllib.parse import quote

import msgspec

from clusterconsensus.celery.stores import StoreAccess
from clusterconsensus.store.api import BaseStore

CONTROL_SUFFIX = ".pidbox"
"""The end of the names of the exchanges for control commands and their replies."""

ANY_ROUTING_KEY = ".*"
"""The pattern of a binding to a fanout exchange."""


class Binding(msgspec.Struct, frozen=True):
    """A queue that gets an exchange's messages whose routing keys match a regular expression."""

    exchange: str
    queue: str
    pattern: str
    is_listener: bool
    """Whether the queue exists only in its consumer's memory; see ``broadcasts``."""

    @property
    def receives_commands(self) -> bool:
        """Whether this is the binding through which a worker gets control commands."""
        return self.exchange.endswith(CONTROL_SUFFIX) and self.pattern == ANY_ROUTING_KEY

    def key(self, access: StoreAccess) -> str:
        """Return the key under which the binding is stored."""
        prefix = _prefix_of_exchange(access, self.exchange)
        return f"{prefix}{quote(self.queue, safe='')}/{quote(self.pattern)}"

    def matches(self, routing_key: str) -> bool:
        """Return whether the queue gets the messages with this routing key."""
        return re.fullmatch(self.pattern, routing_key, re.DOTALL) is not None


async def read_bindings(store: BaseStore, access: StoreAccess, exchange: str) -> list[Binding]:
    """Return the bindings of an exchange."""
    found = await store.range(_prefix_of_exchange(access, exchange))
    return [msgspec.json.decode(kv.value, type=Binding) for kv in found.kvs]


def _prefix_of_exchange(access: StoreAccess, exchange: str) -> str:
    return f"{access.key_prefix}bindings/{quote(exchange, safe='')}/"
