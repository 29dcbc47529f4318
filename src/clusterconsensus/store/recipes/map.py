"""A dict that all hosts share, with values of a type."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Generic, TypeVar

import msgspec

from clusterconsensus.store.errors import CompactedError
from clusterconsensus.store.keys import Text, encoded
from clusterconsensus.store.operations import Compare, CompareResult, CompareTarget, Put

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore

ValueT = TypeVar("ValueT")


class MapChange(msgspec.Struct, Generic[ValueT], frozen=True):
    """A key of a map has another value, or none (``value`` is None and ``deleted`` true)."""

    key: str
    value: ValueT | None
    revision: int
    deleted: bool = False


class Map(Generic[ValueT]):
    """
    ::

        flags = store.map("flags", value_type=Flag)
        await flags.set("dark-mode", Flag(on=True))
        async for change in flags.watch(): ...

    Values travel as JSON: whatever ``msgspec`` can make of ``value_type`` and back.
    """

    def __init__(self, verbs: BaseStore, name: Text, value_type: type[ValueT]) -> None:
        self._verbs = verbs
        self._prefix = b"map/" + encoded(name) + b"/"
        self._encode = msgspec.json.Encoder().encode
        self._decode = msgspec.json.Decoder(value_type).decode

    def _key(self, key: str) -> bytes:
        return self._prefix + key.encode()

    async def get(self, key: str, default: ValueT | None = None) -> ValueT | None:
        """The value of a key, or ``default``."""
        value = await self._verbs.get(self._key(key))
        return default if value is None else self._decode(value)

    async def get_with_revision(self, key: str) -> tuple[ValueT | None, int]:
        """The value of a key and the revision in which it was set, for ``replace``.

        The revision is 0 if there is no such key.
        """
        entry = await self._verbs.entry(self._key(key))
        return (None, 0) if entry is None else (self._decode(entry.value), entry.mod_revision)

    async def set(self, key: str, value: ValueT) -> int:
        """Set a key; returns the revision."""
        return await self._verbs.put(self._key(key), self._encode(value))

    async def replace(self, key: str, value: ValueT, revision: int) -> bool:
        """Set a key if it was not touched since a revision; returns whether it was set.

        Revision 0: if there is no such key.
        """
        name = self._key(key)
        same = Compare(name, CompareTarget.MOD, CompareResult.EQUAL, revision)
        result = await self._verbs.transaction([same], [Put(name, self._encode(value))])
        return result.succeeded

    async def delete(self, key: str) -> bool:
        """Remove a key; returns whether there was one."""
        return await self._verbs.delete(self._key(key))

    async def items(self) -> dict[str, ValueT]:
        """All keys and values, as at one instant."""
        found = await self._verbs.range(self._prefix)
        skip = len(self._prefix)
        return {kv.key[skip:].decode(): self._decode(kv.value) for kv in found.kvs}

    async def watch(self) -> AsyncGenerator[MapChange[ValueT], None]:
        """First the current values, then every change."""
        skip, known = len(self._prefix), dict[bytes, int]()
        while True:
            found = await self._verbs.range(self._prefix)
            present = {kv.key: kv.mod_revision for kv in found.kvs}
            for gone in known.keys() - present.keys():
                yield MapChange(gone[skip:].decode(), None, found.revision, True)
            for kv in found.kvs:
                if known.get(kv.key) != kv.mod_revision:
                    yield MapChange(kv.key[skip:].decode(), self._decode(kv.value), kv.mod_revision)
            known = present
            watch = self._verbs.watch(self._prefix, prefix=True, revision=found.revision + 1)
            try:
                async for revision, events in watch:
                    for event in events:
                        if event.deleted:
                            known.pop(event.kv.key, None)
                        else:
                            known[event.kv.key] = revision
                        value = None if event.deleted else self._decode(event.kv.value)
                        key = event.kv.key[skip:].decode()
                        yield MapChange(key, value, revision, event.deleted)
            except CompactedError:
                pass  # a snapshot took the place of the history: look again
            finally:
                await watch.aclose()
