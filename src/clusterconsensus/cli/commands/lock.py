"""``clusterconsensus lock``: runs a command on one host at a time."""

import argparse
import asyncio
import os
import signal
import socket
import sys

from clusterconsensus.cli.connection import run_with_store
from clusterconsensus.cli.supervised import run_supervised
from clusterconsensus.cli.supervisor import LOST
from clusterconsensus.store.client import StoreClient
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.util.executables import StartError
from clusterconsensus.util.printable import printable

INVALID_OPTIONS = 2
TIMED_OUT = 75

RESPONSE_SECONDS = 3.0


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    if not check_grace(options):
        return INVALID_OPTIONS
    return run_with_store(options, StoreClient, lambda store: _hold(store, options))


async def _hold(store: StoreClient, options: argparse.Namespace) -> int:
    """Run the command while holding the lock; return the exit status.

    Raises:
        ConsensusError: the cluster did not respond in time.
    """
    name = options.lock
    lock = store.lock(name, ttl=options.ttl, value=f"{socket.gethostname()}, process {os.getpid()}")
    task = asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        is_acquired = await lock.acquire(timeout=options.wait)
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM  # the waiter has left the queue
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
    if not is_acquired:
        # This read fails without a majority: the lock may then be free, and no host does the work.
        others = await lock.contenders(timeout=RESPONSE_SECONDS)
        holder = f", held by {printable(others[0].decode(errors='replace'))}" if others else ""
        report(f"timed out waiting for lock {name!r}{holder}")
        return TIMED_OUT
    try:
        async with lock.holding():
            environment = {**os.environ, "CLUSTERCONSENSUS_TOKEN": str(lock.token)}
            lease = lock.lease.internals
            return await run_supervised(options.program, environment, lease, options.grace)
    except StartError as error:
        report(str(error))
        return error.status
    except LeaseLostError:
        report(f"lock {name!r} was lost; the command was stopped")
        return LOST


def check_grace(options: argparse.Namespace) -> bool:
    """Return whether ``--grace`` fits ``--ttl``, and report it if not."""
    if options.grace is not None and options.grace > options.ttl / 2:
        report(f"--grace must be at most half of --ttl ({options.ttl:g}s), got {options.grace:g}s")
        return False
    return True


def report(text: str) -> None:
    """Print a message to standard error."""
    sys.stderr.write(f"clusterconsensus: {text}\n")
