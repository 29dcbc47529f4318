"""Changes a queue in the same transaction as a caller's own keys. It is not public."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from clusterconsensus.store.model.atomic_validation import MAX_ERROR_CHARACTERS
from clusterconsensus.store.model.layout import Failure, QueueKeys, entry_name, written_in
from clusterconsensus.store.model.operations import Compare, Operation, Put
from clusterconsensus.store.recipes.dead_letters import DeadLetter
from clusterconsensus.sync.base_store import BaseStore
from clusterconsensus.sync.wrapper import wrapped


class QueueWrites:
    """The conditional changes of one queue. Each returns whether it was made, with ``writes``."""

    def __init__(self, store: BaseStore[Any], name: str) -> None:
        self._store = store
        self._keys = QueueKeys(name.encode())

    def put_if(
        self,
        condition: Compare,
        writes: Sequence[Operation],
        value: bytes,
        priority: int,
        id_key: bytes,
    ) -> bool:
        """Add an entry as ``Queue.put`` does."""
        revision = self._store.range(id_key, limit=1).revision
        name = entry_name(priority, revision, wrapped(self._store).chance.getrandbits(64))
        puts = Put(self._keys.entries + name, value), Put(id_key, name)
        return self._store.transaction([condition], [*puts, *writes]).succeeded

    def bury_if(
        self, condition: Compare, writes: Sequence[Operation], letter: DeadLetter, lease: int
    ) -> bool:
        """Add the dead letter of an entry, if that has left the queue. It expires with a lease."""
        keys, name = self._keys, letter.id.encode()
        error = letter.error.encode(errors="backslashreplace").decode()[:MAX_ERROR_CHARACTERS]
        time = letter.time.timestamp() if letter.time else 0.0
        details = msgspec.json.encode(Failure(letter.tries, error, letter.host, time))
        puts = Put(keys.dead + name, letter.value, lease), Put(keys.tries + name, details, lease)
        has_left = written_in(keys.entries + name, 0)
        return self._store.transaction([condition, has_left], [*puts, *writes]).succeeded
