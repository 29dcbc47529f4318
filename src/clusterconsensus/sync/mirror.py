"""The mirror of a map, for threads."""

from __future__ import annotations

from typing import Self, TypeVar

from clusterconsensus.store.recipes import mirror
from clusterconsensus.store.recipes.map_replica import MapReplica
from clusterconsensus.sync.bridge import described_by
from clusterconsensus.sync.wrapper import BlockingWrapper

ValueT = TypeVar("ValueT")


@described_by(mirror.Mirror)
class Mirror(BlockingWrapper[mirror.Mirror[ValueT]], mirror.BaseMirror[ValueT]):
    """A read-only mapping that follows a map; see ``clusterconsensus.store.Mirror``.

    It can be a module-level variable: the first read in each process loads the map, and later
    reads never block.
    """

    def _readable(self) -> MapReplica[ValueT]:
        if self._async._task is None:
            self.refresh()
        self._bridge.current().check_process()
        return self._async._readable()

    @property
    def staleness_seconds(self) -> float:
        return self._async.staleness_seconds

    @property
    def revision(self) -> int:
        return self._async.revision

    @property
    def invalid_keys(self) -> frozenset[str]:
        return self._async.invalid_keys

    def refresh(self, *, timeout: float | None = None) -> Self:
        self._bridge.current().wait_for(lambda: self._async.refresh(timeout=timeout))
        return self

    def close(self) -> None:
        source = self._async
        source._is_closed = True
        if source._task is not None and not source._task.done():
            self._call(source.aclose)

    def __enter__(self) -> Self:
        return self.refresh()

    def __exit__(self, *details: object) -> None:
        self.close()
