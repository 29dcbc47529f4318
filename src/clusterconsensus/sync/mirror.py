"""The mirror of a map, for threads."""

from collections.abc import Callable
from copy import copy
from typing import Any, Self

from clusterconsensus.store.recipes import mirror
from clusterconsensus.store.recipes.map_replica import MapReplica
from clusterconsensus.sync.call_queue import LoopCall
from clusterconsensus.sync.wrapper import AnyBridge, BlockingWrapper
from clusterconsensus.util.affinity import is_in_event_loop


class Mirror[ValueT](BlockingWrapper[mirror.Mirror[ValueT]], mirror.BaseMirror[ValueT]):
    """A read-only mapping that follows a map; see ``clusterconsensus.store.Mirror``.

    It can be a module-level variable: the first read in each process loads the map, and later
    reads never block. That includes reads in an event loop, such as those of an async view.
    """

    def __init__(self, bridge: AnyBridge[Any], make: Callable[[], mirror.Mirror[ValueT]]) -> None:
        super().__init__(bridge, make)
        self._loads: dict[object, list[LoopCall[None]]] = {}
        """For each process's copy: the first load that an event loop started, and the latest."""

    def _readable(self) -> MapReplica[ValueT]:
        internals = self._async.internals
        if internals.is_new:
            if is_in_event_loop() and not self._bridge.current().loop_thread.is_current:
                self._load_from_event_loop(internals)
            else:
                self.refresh()
        self._bridge.current().check_process()
        return internals.readable()

    def _load_from_event_loop(self, internals: mirror.MirrorInternals[ValueT]) -> None:
        """Block the caller's loop for the first load, but not for each retry during an outage."""
        loads = self._loads.setdefault(internals, [])
        if not loads or loads[-1].done.is_set:
            call = LoopCall(lambda: internals.open(None))
            self._bridge.current().begin_from_event_loop(call)
            loads[1:] = [call]
        loads[0].done.wait()
        if internals.is_new and loads[0].error is not None:
            raise copy(loads[0].error)

    @property
    def staleness_seconds(self) -> float:
        """The mirror has every change that was acknowledged at least this long ago.

        This is an upper bound: normally up to a second, and infinite before the first load.
        """
        return self._async.staleness_seconds

    @property
    def revision(self) -> int:
        """The revision of the store that the mirror shows; 0 before the first load."""
        return self._async.revision

    @property
    def invalid_keys(self) -> frozenset[str]:
        """The keys whose stored value cannot be decoded. They keep their previous value, if any."""
        return self._async.invalid_keys

    def refresh(self, *, timeout: float | None = None) -> Self:
        """Wait until the mirror has every change that was acknowledged before this call.

        The first call starts the mirror. A call that fails or is interrupted can be repeated.
        """
        self._bridge.current().wait_for(lambda: self._async.refresh(timeout=timeout))
        return self

    def close(self) -> None:
        """Stop following the map. Later reads raise ``ParticipantClosedError``. Idempotent."""
        internals = self._async.internals
        internals.mark_closed()
        if internals.is_running:
            self._call(internals.aclose)

    def __enter__(self) -> Self:
        self._bridge.current().wait_for(lambda: self._async.internals.open(None))
        return self

    def __exit__(self, *details: object) -> None:
        self.close()
