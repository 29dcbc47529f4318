"""``clusterconsensus lock``: a command that runs on one host at a time."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import socket
import sys
from asyncio.subprocess import Process
from collections.abc import Callable
from typing import Any

from clusterconsensus.cli.connection import run_with_store
from clusterconsensus.printable import printable
from clusterconsensus.store.client import StoreClient
from clusterconsensus.store.errors import LeaseLostError

NOT_FREE = 75
LOST = 76
NOT_FOUND = 127
NOT_ALLOWED = 126

PR_SET_PDEATHSIG = 1
"""<linux/prctl.h>"""

ANSWER_SECONDS = 3.0
KILL_SECONDS = 5.0
"""What a command has to end in order when the lock is lost."""


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_with_store(
        options, lambda store: hold(store, options.lock, options.program, options.ttl, options.wait)
    )


async def hold(
    store: StoreClient, name: str, program: list[str], ttl: float, wait: float | None
) -> int:
    """Run a program while holding a lock; returns the exit status.

    Raises:
        ConsensusError: nobody could say in time whether the lock is free.
    """
    lock = store.lock(name, ttl=ttl, value=f"{socket.gethostname()}, process {os.getpid()}")
    task = asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        is_free = await lock.acquire(timeout=wait)
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM  # the place in the line is given up
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
    if not is_free:
        # Silence is no answer: without a majority it may be free, and the work is done nowhere.
        others = await lock.contenders(timeout=ANSWER_SECONDS)
        holder = f": {printable(others[0].decode(errors='replace'))} has it" if others else ""
        sys.stderr.write(f"clusterconsensus: the lock {name!r} was not free in time{holder}\n")
        return NOT_FREE
    process: Process | None = None
    try:
        async with lock.holding():
            environment = {**os.environ, "CLUSTERCONSENSUS_TOKEN": str(lock.token)}
            process = await asyncio.create_subprocess_exec(
                *program, env=environment, preexec_fn=_dies_with_us()
            )
            with _passed_on(process):
                return _status(await process.wait())
    except LeaseLostError:
        sys.stderr.write(f"clusterconsensus: the lock {name!r} was lost; the command is ended\n")
        return LOST
    except FileNotFoundError:
        sys.stderr.write(f"clusterconsensus: there is no command {program[0]!r}\n")
        return NOT_FOUND
    except OSError as error:
        sys.stderr.write(f"clusterconsensus: {program[0]!r} cannot be run: {error.strerror}\n")
        return NOT_ALLOWED
    finally:
        if process is not None and process.returncode is None:
            await _end(process)


def _dies_with_us() -> Callable[[], None] | None:
    """Has the kernel end a command whose ``lock`` was killed: the next one begins soon."""
    if sys.platform != "linux":
        return None
    import ctypes

    prctl = ctypes.CDLL(None).prctl
    return lambda: prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _status(code: int) -> int:
    """As a shell tells it: 128 and the signal's number for a process that a signal has ended."""
    return code if code >= 0 else 128 - code


async def _end(process: Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.terminate()
        try:
            async with asyncio.timeout(KILL_SECONDS):
                await process.wait()
        except TimeoutError:
            process.kill()
            await process.wait()


@contextlib.contextmanager
def _passed_on(process: Process) -> Any:
    """Signals that ask us to end are for the command: we end with it."""
    loop = asyncio.get_running_loop()

    def pass_on(number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(number)

    loop.add_signal_handler(signal.SIGTERM, pass_on, signal.SIGTERM)
    loop.add_signal_handler(signal.SIGINT, lambda: None)  # the terminal tells both of us
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
        loop.remove_signal_handler(signal.SIGINT)
