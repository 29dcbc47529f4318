"""Calls from an event loop, thread or process other than the participant's own."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus import (
    Member,
    Participant,
    ParticipantClosedError,
    TcpTransport,
    WrongLoopError,
)
from clusterconsensus.client import Client
from clusterconsensus.participant.participant import Participant as Asynchronous
from tests.harness.forks import Fork
from tests.participant.helpers import STEADY, Book

CALLS: list[Callable[[Asynchronous[Book]], Coroutine[Any, Any, Any]]] = [
    lambda a: a.submit(["x", 1]),
    lambda a: a.submit_all([["x", 1]]),
    lambda a: a.read(len),
    lambda a: a.read(len, consistency="local"),
    lambda a: a.init_master(),
    lambda a: a.wait_for_master(),
    lambda a: a.snapshot(),
    lambda a: a.transfer_master(),
    lambda a: a.wait_closed(),
    lambda a: a.aclose(),
]


def make(tmp_path: Path) -> Participant[Book]:
    return Participant(
        cluster="shop",
        member=Member("a", "127.0.0.1:7001"),
        state=Book(),
        directory=tmp_path / "a",
        transport=TcpTransport("127.0.0.1:0"),
        settings=STEADY,
    )


def elsewhere(call: Callable[[], Coroutine[Any, Any, Any]]) -> Coroutine[Any, Any, Any]:
    """Await a call in the event loop of another thread."""

    async def awaited() -> Any:
        return await call()

    return asyncio.to_thread(lambda: asyncio.run(awaited()))


def test_call_from_another_loop_raises_and_has_no_effect(tmp_path: Path) -> None:
    async def main() -> None:
        async with make(tmp_path) as a:
            await a.init_master()
            for call in CALLS:
                with pytest.raises(WrongLoopError, match="that of thread 'MainThread'; the call"):
                    await elsewhere(lambda call=call: call(a))
            with pytest.raises(WrongLoopError, match=r"clusterconsensus\.sync\.Participant"):
                await asyncio.to_thread(a.events)
            stream = a.events()
            with pytest.raises(WrongLoopError):
                await elsewhere(lambda: anext(stream))
            assert await a.submit(["x", 1]) == 1, "nothing had been applied"

    asyncio.run(main())


def test_call_from_new_loop_raises_while_original_loop_is_stopped(tmp_path: Path) -> None:
    a = make(tmp_path)
    with asyncio.Runner() as runner:
        runner.run(a.start())
        runner.run(a.init_master())
        a.events()  # the right loop, although it is not running
        for call in CALLS:
            with pytest.raises(WrongLoopError, match="had no effect"):
                asyncio.run(call(a))
        runner.run(a.aclose())
    with pytest.raises(ParticipantClosedError):
        asyncio.run(a.submit(["x", 1]))
    asyncio.run(a.aclose())


def test_participant_starts_and_closes_on_manually_run_loop(tmp_path: Path) -> None:
    a = make(tmp_path)
    loop = asyncio.new_event_loop()
    loop.run_until_complete(a.start())
    loop.run_until_complete(a.aclose())
    loop.close()


def test_client_call_from_another_loop_raises() -> None:
    async def main() -> None:
        async with Client("127.0.0.1:1", "shop") as client:
            with pytest.raises(WrongLoopError, match="this client runs in another event loop"):
                await elsewhere(lambda: client.submit(1))

    asyncio.run(main())


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_call_in_forked_child_raises_descriptive_error(tmp_path: Path) -> None:
    async def main() -> None:
        async with make(tmp_path) as a:
            read, write = os.pipe()

            def use() -> None:
                try:
                    for look in (lambda: a.is_master, lambda: a.current_master, a.status):
                        with pytest.raises(ParticipantClosedError):
                            look()
                    a.init_master().send(None)  # it must fail before it needs the parent's loop
                except BaseException as error:
                    os.write(write, str(error).encode())

            with Fork(use) as child:
                os.close(write)
                await asyncio.to_thread(child.wait)
            said = os.read(read, 1000).decode()
            os.close(read)
            assert "cannot be used in its forked child" in said
            assert "start one after the fork" in said

    asyncio.run(main())
