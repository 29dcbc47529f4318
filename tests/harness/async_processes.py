"""Starts a process whose pipes are asyncio streams."""

import asyncio
import contextlib
import signal

from tests.harness.processes import kill_group, send, words
from tests.support.patience import PATIENCE


@contextlib.asynccontextmanager
async def async_process(command, *, is_group=False, **options):
    """Provide a child that is killed at the end of the block. By default it has no input.

    Its remaining output is then discarded, so no other task may still be reading it.

    Arguments:
        is_group: Start a session, so that the processes that the child forks are killed too.
        options: Those of ``asyncio.create_subprocess_exec``.
    """
    options = {"stdin": asyncio.subprocess.DEVNULL, "start_new_session": is_group} | options
    process = await asyncio.create_subprocess_exec(*words(command), **options)
    try:
        yield process
    finally:
        if is_group:
            kill_group(process.pid)
        elif process.returncode is None:
            send(process.pid, signal.SIGKILL)  # ``kill`` could reap it before the event loop does
        if process.stdin:
            process.stdin.close()
        async with asyncio.timeout(PATIENCE):
            await asyncio.gather(*map(_discard, filter(None, (process.stdout, process.stderr))))
            await process.wait()


async def _discard(stream):
    while await stream.read(1 << 16):
        pass
