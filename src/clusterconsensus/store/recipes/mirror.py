"""A read-only copy of a map in local memory."""

from __future__ import annotations

import asyncio
import math
import weakref
from abc import abstractmethod
from collections.abc import Callable, Generator, ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any, Self, TypeVar

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store.caller.arguments import seconds
from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.model.errors import StaleWatchError
from clusterconsensus.store.recipes.lease_guard import close_notice
from clusterconsensus.store.recipes.map_replica import Absent, MapReplica
from clusterconsensus.store.recipes.waiting import Deadline

ValueT = TypeVar("ValueT")

MIN_STALENESS_SECONDS = 0.1


class BaseMirror(Mapping[str, ValueT]):
    """The reading methods of async and blocking mirrors. Any thread may call them."""

    @abstractmethod
    def _readable(self) -> MapReplica[ValueT]:
        """Return the copy, or raise if it must not be read."""

    def __getitem__(self, key: str) -> ValueT:
        value = self._readable().values[key]
        if value is Absent.ABSENT:
            raise KeyError(key)
        return value

    def __len__(self) -> int:
        return self._readable().size

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def copy(self) -> dict[str, ValueT]:
        """Return all keys and values at one revision."""
        values = self._readable().values.copy()
        return {key: value for key, value in values.items() if value is not Absent.ABSENT}

    def keys(self) -> KeysView[str]:
        """Return the keys at one revision."""
        return self.copy().keys()

    def values(self) -> ValuesView[ValueT]:
        """Return the values at one revision."""
        return self.copy().values()

    def items(self) -> ItemsView[str, ValueT]:
        """Return the keys with their values at one revision."""
        return self.copy().items()


class Mirror(BaseMirror[ValueT]):
    """A read-only mapping that follows a map. Reading it sends no request.

    ::

        settings = await store.map("settings", int).mirror()
        limit = settings.get("limit", 100)

    ``await`` or ``async with`` loads the map. The mirror then follows it until it is closed or
    garbage collected, or its store is closed. During an outage it keeps its values, and afterwards
    it catches up by itself. All readers share the values, so do not modify them.

    **Consistency:** the mirror shows the map at ``revision``, which never decreases.
    """

    def __init__(
        self,
        store: KeyStore,
        prefix: bytes,
        decode: Callable[[bytes], ValueT],
        max_staleness_seconds: float | None,
    ) -> None:
        limit = max_staleness_seconds
        self._limit = math.inf if limit is None else seconds("max_staleness_seconds", limit)
        if self._limit < MIN_STALENESS_SECONDS:
            raise ValueError(
                f"max_staleness_seconds must be at least {MIN_STALENESS_SECONDS}, got {limit}"
            )
        self._store = store
        self._replica = MapReplica(store, prefix, decode, self._limit / 4)
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def staleness_seconds(self) -> float:
        """The mirror has every change that was acknowledged at least this long ago.

        This is an upper bound: normally up to a second, and infinite before the first load.
        """
        return self._store.now() - self._replica.confirmed_at

    @property
    def revision(self) -> int:
        """The revision of the store that the mirror shows; 0 before the first load."""
        return self._replica.revision

    @property
    def invalid_keys(self) -> frozenset[str]:
        """The keys whose stored value cannot be decoded. They keep their previous value, if any."""
        return frozenset(self._replica.invalid)

    async def refresh(self, *, timeout: float | None = None) -> Self:
        """Wait until the mirror has every change that was acknowledged before this call.

        The first call starts the mirror. A call that fails or is cancelled can be repeated.
        """
        self._check_open()
        await self._replica.refresh(Deadline(timeout))
        self._check_open()
        if self._task is None:
            notice, mirror = close_notice(self._store), weakref.ref(self)
            task = self._store.spawn(self._replica.follow(lambda: mirror() is not None))
            notice.on_stop(task.cancel)
            task.add_done_callback(lambda _: notice.stop())
            self._task = task
        return self

    async def aclose(self) -> None:
        """Stop following the map. Later reads raise ``ParticipantClosedError``. Idempotent."""
        self._is_closed = True
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def __await__(self) -> Generator[Any, None, Self]:
        return self.refresh().__await__()

    async def __aenter__(self) -> Self:
        return await self.refresh()

    async def __aexit__(self, *details: object) -> None:
        await self.aclose()

    def _check_open(self) -> None:
        if self._is_closed or (self._task is not None and self._task.done()):
            raise ParticipantClosedError(f"{self._replica.label} or its store is closed")

    def _readable(self) -> MapReplica[ValueT]:
        self._check_open()
        if self._task is None:
            raise RuntimeError(f"{self._replica.label} is not loaded: use 'await' or 'async with'")
        if self._limit < math.inf and (staleness := self.staleness_seconds) > self._limit:
            raise StaleWatchError(
                f"{self._replica.label} may be {staleness:.1f} s behind the cluster, which exceeds "
                f"max_staleness_seconds ({self._limit:g})"
            )
        return self._replica
