"""The child process of ``pauses``: ``clusterconsensus serve``, with a probe in its event loop.

It also runs on the source of the baseline release. The probe's public methods are the commands.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from typing import Any

from bench.ours_child import serve as serve_commands
from bench.processes import Command, die_with_parent
from clusterconsensus import __version__
from clusterconsensus.cli.commands import serve
from clusterconsensus.cli.main import main
from clusterconsensus.store import Store

TICK_SECONDS = 0.002


class Probe:
    """Measures the CPU time between two timers of a member's loop.

    That is the time of the whole process, because a thread that holds the interpreter lock blocks
    the loop too. It does not include waiting for a core.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._ticked_at = self._collecting_since = time.process_time()
        self._longest = {"block": 0.0, "collection": 0.0}
        gc.callbacks.append(self._on_collection)
        self._tick()

    def _tick(self) -> None:
        now = time.process_time()
        self._longest["block"] = max(self._longest["block"], now - self._ticked_at)
        self._ticked_at = now
        self._loop.call_later(TICK_SECONDS, self._tick)

    def _on_collection(self, phase: str, info: object) -> None:
        if phase == "start":
            self._collecting_since = time.thread_time()
        else:
            seconds = time.thread_time() - self._collecting_since
            self._longest["collection"] = max(self._longest["collection"], seconds)

    async def longest(self, command: Command) -> dict[str, float]:
        """Return the seconds of the longest block and garbage collection since the last call."""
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
