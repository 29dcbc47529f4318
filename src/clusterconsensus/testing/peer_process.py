"""A test member in a subprocess, so that checks can really kill and suspend it.

The subprocess creates its transport from a pickled copy of the suite (``multiprocessing``). It
replies to every message.
"""

import asyncio
import multiprocessing
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import islice
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnProcess

from clusterconsensus.consensus.types import Member
from clusterconsensus.testing.messages import MessageFactory
from clusterconsensus.transport.base import Transport
from clusterconsensus.util.platforms import refuse_on_windows

MAX_ANSWERS = 1_000
START_SECONDS = 60.0


def answers(cluster: str, own: Member, to: Member) -> MessageFactory:
    """Generate all replies that the subprocess can send, identically in every process."""
    post = MessageFactory(seed=2)
    for _ in range(MAX_ANSWERS):
        post.write(cluster, own, to)
    return post


class Answering:
    """A receiver that replies to every message."""

    def __init__(self, transport: Transport, own: Member, to: Member, cluster: str) -> None:
        self.transport = transport
        self.to, self.cluster = to, cluster
        self.left = iter(answers(cluster, own, to).made)

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        for answer in islice(self.left, len(messages)):
            loop = asyncio.get_running_loop()
            loop.call_soon(self.transport.send, self.cluster, self.to, (answer,))

    def disconnected(self, member: Member) -> None:
        pass


def live(
    make_transport: Callable[[], Transport],
    own: Member,
    to: Member,
    cluster: str,
    parent: Connection,
) -> None:
    """Run the subprocess's member until the parent process exits."""

    async def main() -> None:
        transport = make_transport()
        await transport.attach(cluster, own, Answering(transport, own, to, cluster))
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()
        loop.add_reader(parent.fileno(), ended.set)  # the pipe becomes readable only at EOF
        parent.send("ready")
        await ended.wait()
        os._exit(0)

    asyncio.run(main())


class PeerProcess:
    """A handle for killing, suspending and resuming the subprocess."""

    def __init__(self, process: SpawnProcess) -> None:
        self._process = process

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self._process.kill()

    def stop(self) -> None:
        """Suspend the process with SIGSTOP. Its connections stay open."""
        self._signal(signal.SIGSTOP)

    def go_on(self) -> None:
        """Resume the process with SIGCONT."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        if self._process.is_alive() and self._process.pid is not None:
            os.kill(self._process.pid, number)


@asynccontextmanager
async def neighbour(
    make_transport: Callable[[], Transport], own: Member, to: Member, cluster: str
) -> AsyncIterator[PeerProcess]:
    """Start a replying member in a subprocess, yield once it is ready, and kill it on exit.

    Raises:
        EOFError: the process failed to start; see its standard error.
        TimeoutError: the process was not ready in time.
    """
    refuse_on_windows()
    context = multiprocessing.get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(
        target=live, args=(make_transport, own, to, cluster, there), daemon=True
    )
    loop = asyncio.get_running_loop()
    await loop.run_in_executor(None, process.start)  # start() blocks
    there.close()
    try:
        if not await loop.run_in_executor(None, here.poll, START_SECONDS):
            raise TimeoutError(f"timed out: the subprocess was not ready within {START_SECONDS} s")
        here.recv()
        yield PeerProcess(process)
    finally:
        process.kill()
        await loop.run_in_executor(None, process.join)
        process.close()
        here.close()
