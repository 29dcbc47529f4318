"""Reports the entries that full caches evict."""

import logging
from collections.abc import Sequence
from urllib.parse import unquote_to_bytes

from clusterconsensus.calls.listings import display
from clusterconsensus.store.model.layout import cache_of

MAX_WARNINGS = 100
"""Further caches are only counted."""

logger = logging.getLogger("clusterconsensus.store")


class Evictions:
    """One member's count of evictions. The first of each cache is logged."""

    def __init__(self) -> None:
        self.count = 0
        self._warned: set[bytes] = set()

    def add(self, keys: Sequence[bytes]) -> None:
        """Count the keys that a change has evicted, and log each cache's first eviction."""
        self.count += len(keys)
        for name in map(cache_of, keys):
            if name not in self._warned and len(self._warned) < MAX_WARNINGS:
                self._warned.add(name)
                # A Django cache may be named by a server's URL, which can contain a password. Only
                # the part before "://" is logged.
                logger.warning(
                    "the cache '%s' began to evict entries before they expire; to keep them, raise "
                    "its max_entries or max_bytes, or the store's quota",
                    display(unquote_to_bytes(name).partition(b"://")[0]),
                )
