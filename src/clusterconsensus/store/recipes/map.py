"""A shared dictionary with typed values."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Generic, TypeVar

import msgspec

from clusterconsensus.codec.models import json_dec_hook, json_enc_hook
from clusterconsensus.store.arguments import text_key
from clusterconsensus.store.base import KeyStore
from clusterconsensus.store.errors import CompactedError
from clusterconsensus.store.keys import Text, encoded
from clusterconsensus.store.operations import Compare, CompareResult, CompareTarget, Put
from clusterconsensus.store.recipes.mirror import Mirror

ValueT = TypeVar("ValueT")


class MapChange(msgspec.Struct, Generic[ValueT], frozen=True):
    """A change of one key of a map. After a deletion, ``value`` is None and ``deleted`` true."""

    key: str
    value: ValueT | None
    revision: int
    deleted: bool = False


class Map(Generic[ValueT]):
    """A dictionary that all processes share, with values of one type.

    ::

        flags = store.map("flags", value_type=Flag)
        await flags.set("dark-mode", Flag(on=True))
        async for change in flags.watch(): ...

    Values are stored as JSON. ``value_type`` is a type that ``msgspec`` supports, or a pydantic
    model.
    """

    def __init__(self, verbs: KeyStore, name: Text, value_type: type[ValueT]) -> None:
        self._store = verbs
        self._prefix = b"map/" + encoded(name) + b"/"
        self._decode = msgspec.json.Decoder(value_type, dec_hook=json_dec_hook).decode

    def _key(self, key: str) -> bytes:
        return self._prefix + text_key("a map's key", key)

    def _encode(self, value: ValueT) -> bytes:
        data = msgspec.json.encode(value, enc_hook=json_enc_hook)
        try:
            self._decode(data)
        except msgspec.DecodeError as error:
            raise ValueError(
                f"readers of the map could not decode the value {value!r:.80}: {error}"
            ) from None
        return data

    async def get(self, key: str, default: ValueT | None = None) -> ValueT | None:
        """Return the value of a key, or ``default``."""
        value = await self._store.get(self._key(key))
        return default if value is None else self._decode(value)

    async def get_with_revision(self, key: str) -> tuple[ValueT | None, int]:
        """Return the value of a key and the revision in which it was set, for ``replace``.

        The revision is 0 if there is no such key.
        """
        entry = await self._store.entry(self._key(key))
        return (None, 0) if entry is None else (self._decode(entry.value), entry.mod_revision)

    async def set(self, key: str, value: ValueT) -> int:
        """Set a key, and return the revision of the change.

        Raises:
            ValueError: the value cannot be read back as ``value_type``; nothing was stored.
        """
        return await self._store.put(self._key(key), self._encode(value))

    async def replace(self, key: str, value: ValueT, revision: int) -> bool:
        """Set a key if it was last set in ``revision``, and return whether it was.

        With revision 0, set the key only if it does not exist.
        """
        name = self._key(key)
        same = Compare(name, CompareTarget.MOD, CompareResult.EQUAL, revision)
        result = await self._store.transaction([same], [Put(name, self._encode(value))])
        return result.succeeded

    async def delete(self, key: str) -> bool:
        """Delete a key, and return whether it existed."""
        return await self._store.delete(self._key(key))

    async def items(self) -> dict[str, ValueT]:
        """Return all keys and values at one revision."""
        found = await self._store.range(self._prefix)
        skip = len(self._prefix)
        return {kv.key[skip:].decode(): self._decode(kv.value) for kv in found.kvs}

    def mirror(self, *, max_staleness_seconds: float | None = None) -> Mirror[ValueT]:
        """Return a copy of the map in local memory that keeps itself current; see ``Mirror``.

        With ``max_staleness_seconds``, reading it raises ``StaleWatchError`` while it may be
        further behind the cluster than that.
        """
        return Mirror(self._store, self._prefix, self._decode, max_staleness_seconds)

    async def watch(self) -> AsyncGenerator[MapChange[ValueT], None]:
        """Yield the current values, and then every change."""
        skip, known = len(self._prefix), dict[bytes, int]()
        while True:
            found = await self._store.range(self._prefix)
            present = {kv.key: kv.mod_revision for kv in found.kvs}
            for gone in sorted(known.keys() - present.keys()):
                yield MapChange(gone[skip:].decode(), None, found.revision, True)
            for kv in found.kvs:
                if known.get(kv.key) != kv.mod_revision:
                    yield MapChange(kv.key[skip:].decode(), self._decode(kv.value), kv.mod_revision)
            known = present
            watch = self._store.watch(self._prefix, prefix=True, revision=found.revision + 1)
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
                pass  # events were missed: read the map again
            finally:
                await watch.aclose()
