"""The child process of ``pauses``: ``clusterconsensus serve``, with a probe in its event loop.

It also runs on the source of the baseline release. The probe's public methods are the commands.
"""

import asyncio
import gc
import sys
import time
from typing import Any

from bench.engine.cluster.child import serve as serve_commands
from bench.support.processes import Command, die_with_parent
from clusterconsensus import __version__
from clusterconsensus.cli.commands import serve
from clusterconsensus.cli.main import main
from clusterconsensus.store import Store

TICK_SECONDS = 0.002
CLOCKS = {"block": time.thread_time, "block_with_threads": time.process_time}


class Probe:
    """Measures the CPU time between two timers of a member's loop, and in garbage collections.

    ``block`` is the time of the loop's thread. ``block_with_threads`` is that of the process, so it
    includes threads that hold the interpreter lock. It is too high on a busy machine, where such
    threads also run while the loop waits for a core.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._ticked_at = {kind: clock() for kind, clock in CLOCKS.items()}
        self._collecting_since = 0.0
        self._longest = dict.fromkeys((*CLOCKS, "collection"), 0.0)
        gc.callbacks.append(self._on_collection)
        self._tick()

    def _tick(self) -> None:
        for kind, clock in CLOCKS.items():
            before, self._ticked_at[kind] = self._ticked_at[kind], clock()
            self._longest[kind] = max(self._longest[kind], self._ticked_at[kind] - before)
        self._loop.call_later(TICK_SECONDS, self._tick)

    def _on_collection(self, phase: str, info: object) -> None:
        if phase == "start":
            self._collecting_since = time.thread_time()
        else:
            seconds = time.thread_time() - self._collecting_since
            self._longest["collection"] = max(self._longest["collection"], seconds)

    async def longest(self, command: Command) -> dict[str, float]:
        """Return the longest time of each kind since the last call."""
        await asyncio.sleep(2 * TICK_SECONDS)  # a block that has just ended counts too
        longest, self._longest = self._longest, dict.fromkeys(self._longest, 0.0)
        return longest

    async def version(self, command: Command) -> str:
        """Return the version of the library."""
        return __version__

    async def catch_up(self, command: Command) -> bool:
        """Wait until this member has applied all changes, and return whether it is the master."""
        await self._store.get("probe", timeout=command.seconds)
        return self._store.participant.is_master

    async def snapshot(self, command: Command) -> None:
        """Take a snapshot."""
        await self._store.participant.snapshot()


class ProbedStore(Store):
    """A member whose probe runs from before it loads its snapshot."""

    async def start(self, *arguments: Any, **options: Any) -> None:
        probe = Probe(self)
        await super().start(*arguments, **options)
        self._commands = asyncio.create_task(
            serve_commands(lambda command: getattr(probe, command.do)(command))
        )


if __name__ == "__main__":
    die_with_parent()
    serve.Store = ProbedStore
    del sys.argv[1]
    sys.exit(main())
