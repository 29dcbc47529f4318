"""``clusterconsensus once``: runs a command on one host per period."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import signal
import sys

from clusterconsensus.cli.commands.lock import TIMED_OUT, check_grace, report
from clusterconsensus.cli.connection import run_with_store
from clusterconsensus.cli.supervised import run_supervised
from clusterconsensus.cli.supervisor import LOST, NOT_EXECUTABLE, NOT_FOUND
from clusterconsensus.command_line.exit_status import INVALID_OPTIONS
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.client import StoreClient
from clusterconsensus.store.model.errors import InvalidOperationError, LeaseLostError
from clusterconsensus.store.recipes.lease_guard import LeaseGuard
from clusterconsensus.store.recipes.timetable import timetable


def run(options: argparse.Namespace) -> int:
    """Run the command unless its period is claimed, and return the exit status."""
    try:
        timetable(options.every, options.cron, options.timezone)
    except (ValueError, InvalidOperationError) as error:
        report(str(error))
        return INVALID_OPTIONS
    if not check_grace(options):
        return INVALID_OPTIONS
    command = options.program[0]
    if not shutil.which(command):  # leave the period to a host that can run the command
        if shutil.which(command, os.F_OK) or (os.sep in command and os.path.exists(command)):
            report(f"command {command!r} is not executable")
            return NOT_EXECUTABLE
        report(f"command {command!r} was not found")
        return NOT_FOUND
    return run_with_store(options, StoreClient, lambda store: _claim_and_run(store, options))


async def _claim_and_run(store: StoreClient, options: argparse.Namespace) -> int:
    claimer = store.schedule(
        os.fsencode(options.schedule),
        every=options.every,
        cron=options.cron,
        timezone=options.timezone,
        ttl=options.ttl,
    ).internals
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        tick = await claimer.claim_current(Deadline(options.wait))
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM
    except TimeoutError:
        report(f"timed out waiting for the previous job of {claimer.label}")
        return TIMED_OUT
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
    if tick is None:
        if sys.stderr.isatty():  # cron would mail any output
            report(f"skipped: the current period of {claimer.label} is already claimed")
        return int(options.skipped_status)
    environment = os.environ | {
        "CLUSTERCONSENSUS_TOKEN": str(tick.token),
        "CLUSTERCONSENSUS_TICK": tick.time.isoformat(),
    }
    lease = claimer.lease(tick)
    try:
        with LeaseGuard(lease, claimer.label):
            status = await run_supervised(options.program, environment, lease, options.grace)
    except LeaseLostError:
        report(f"the lease of {claimer.label} was lost; the command was stopped")
        return LOST
    await claimer.finish(tick, "failed" if status else "done")
    return status
