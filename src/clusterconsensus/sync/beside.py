"""Runs an async service next to a blocking participant or store."""

from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any, Protocol

from clusterconsensus.sync.block import Block
from clusterconsensus.sync.wrapper import AnyBridge
from clusterconsensus.util.lasting_blocks import lasting


class Blocking[AsyncT_co](Protocol):
    """A blocking participant or store."""

    @property
    def _bridge(self) -> AnyBridge[Any]: ...

    @property
    def _async(self) -> AsyncT_co: ...


@lasting
@contextmanager
def beside[AsyncT_co, MadeT](
    participant: Blocking[AsyncT_co],
    make: Callable[[AsyncT_co], AbstractAsyncContextManager[MadeT]],
) -> Iterator[MadeT]:
    """Run an async service, such as an admin listener, in the event loop of a participant.

    ::

        with member, beside(member, lambda each: Admin(each, address="0.0.0.0:7200", tls=tls)):
            ...

    Arguments:
        participant: A blocking participant or store.
        make: Receives the async participant or store, and returns an async context manager.
    """
    bridge = participant._bridge.current()
    bridge.check_caller()
    manager = make(participant._async)
    with bridge.loop_thread as calls, Block(calls.post, lambda: manager) as made:
        yield made
