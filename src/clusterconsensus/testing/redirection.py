"""Makes an application's store, with the recipes that were created from it, use a test store.

The application may start and close its store meanwhile, as a lifespan does. That opens and closes
the test store, unless the test has opened it; a close then only stops the application's jobs.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any

from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.caller.drain import LoopGroup
from clusterconsensus.store.caller.redirectable import STATEFUL
from clusterconsensus.store.model.layout import end_of_directory
from clusterconsensus.store.recipes.mirror import Mirror, MirrorInternals
from clusterconsensus.store.running.loops import Loops
from clusterconsensus.store.store import Store
from clusterconsensus.sync.bridge import Bridge
from clusterconsensus.sync.job_loops import stop_loops
from clusterconsensus.sync.wrapper import any_bridge_of, bridge_of, wrapped

PRIMITIVES = frozenset(("internals", "change", "retry", "ask_all", "watch", "watch_range"))
"""The attributes through which every method and recipe of an async store reaches the cluster."""


def redirected(store: Any, target: Any) -> contextlib.AbstractContextManager[None]:
    """Return the block of ``TemporaryStore.redirect``, for two async or two blocking stores."""
    internals = wrapped(store).internals
    if internals.drain.loops:
        raise RuntimeError("the store must be redirected before its jobs are started")
    if not isinstance(store, BaseStore):
        return BlockingRedirection(target).applied(any_bridge_of(store))
    if any(lease.alive for lease in internals.keeper.granted.values()):
        raise RuntimeError("an async store must hold no lock or lease when it is redirected")
    return AsyncRedirection(target).applied(store)


class _Redirection:
    """The state of one block."""

    def __init__(self, target: Any) -> None:
        self._target = target
        self._store: Any = wrapped(target)
        self._earlier = set(self._store.internals.drain.loops)
        self._has_opened = False

    def _new_loops(self) -> LoopGroup:
        """Return the job loops that have started in the block."""
        group = LoopGroup()
        group.loops = dict.fromkeys(self._store.internals.drain.loops.keys() - self._earlier)
        return group


class BlockingRedirection(_Redirection):
    """Takes the place of a blocking store's bridge. Wrappers follow it, as they do after a fork."""

    def current(self) -> Bridge[Any]:
        return bridge_of(self._target)

    def open(self) -> None:
        if self._store.event_loop is None:
            self._target.start()
            self._has_opened = True

    def close(self) -> None:
        stop_loops(self.current(), self._new_loops())
        if self._has_opened:
            self._target.close()

    @contextlib.contextmanager
    def applied(self, bridge: Any) -> Iterator[None]:
        """Redirect a bridge, or all bridges of a class."""
        with contextlib.ExitStack() as undo:
            if "redirection" in vars(bridge):
                undo.callback(setattr, bridge, "redirection", bridge.redirection)
            else:
                undo.callback(delattr, bridge, "redirection")
            bridge.redirection = self
            try:
                yield
            finally:  # or those jobs would go on with the real store
                stop_loops(self.current(), self._new_loops())


class AsyncRedirection(_Redirection):
    """Replaces the primitives of an async store, which its recipes look up at each use."""

    async def start(self) -> None:
        if self._store.event_loop is None:
            await self._store.start()
            self._has_opened = True

    async def aclose(self) -> None:
        await self._store.internals.drain.stop_group(self._new_loops())
        if self._has_opened:
            await self._store.aclose()

    @contextlib.contextmanager
    def applied(self, store: BaseStore) -> Iterator[None]:
        """Redirect a store."""
        kind, sources = type(store), dict.fromkeys(PRIMITIVES, self._store)
        sources.update(start=self, aclose=self)

        def attribute(own: object, name: str) -> Any:
            source = sources.get(name)
            return getattr(source, name) if source else object.__getattribute__(own, name)

        real = object.__new__(kind)  # the same store, for mirrors that keep following it
        real.__dict__ = store.__dict__
        own = {id(each): (each, _set_aside(each, real)) for each in _recipes_of(store)}
        store.__class__ = type(kind.__name__, (kind,), {"__getattribute__": attribute})
        try:
            for mirror in (each for each, _ in own.values() if isinstance(each, Mirror)):
                self._in_loop(partial(_load, mirror.internals, self._store))
            yield
        finally:
            self._in_loop(partial(self._new_loops().stop, 0))
            store.__class__ = kind
            for each in _recipes_of(store):  # also those that were created in the block
                _set_aside(each, self._store)
            for each, state in own.values():
                _put_back(each, store, state)

    def _in_loop(self, function: partial[None]) -> None:
        """Call a function in the test store's event loop, if that store is open."""
        with contextlib.suppress(RuntimeError):  # no event loop runs in this thread
            if asyncio.get_running_loop() is self._store.event_loop:
                function()
                return
        if (loop := self._store.event_loop) is not None and not loop.is_closed():
            loop.call_soon_threadsafe(function)


def _recipes_of(store: BaseStore) -> list[Mirror[Any] | Loops]:
    return [
        each
        for each in (reference() for reference in STATEFUL.valuerefs())
        if (isinstance(each, Loops) and each.store is store)
        or (isinstance(each, Mirror) and each.internals.replica.store is store)
    ]


def _set_aside(recipe: Mirror[Any] | Loops, source: BaseStore) -> Any:
    """Give a recipe a new state. Return the old one, which goes on with ``source``."""
    if isinstance(recipe, Loops):
        group, recipe.group = recipe.group, LoopGroup()
        return group
    old, recipe.internals = recipe.internals, recipe.internals.unloaded_copy()
    old.replica.store = source
    return old


def _put_back(recipe: Mirror[Any] | Loops, store: BaseStore, state: Any) -> None:
    if isinstance(recipe, Loops):
        recipe.group = state
    else:
        recipe.internals, state.replica.store = state, store


def _load(mirror: MirrorInternals[Any], store: Store) -> None:
    """Load a mirror without a request, because entering the block cannot await one."""
    space, prefix = store.state.space, mirror.replica.prefix
    entries = space.keys.values(prefix, end_of_directory(prefix))
    mirror.replica.replace({kv.key: kv for kv in entries}, space.revision, store.now())
    mirror.follow()
