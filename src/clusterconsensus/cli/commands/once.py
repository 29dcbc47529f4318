"""``clusterconsensus once``: runs a command on one host per period."""

import argparse
import asyncio
import os
import signal
import sys
import time

from clusterconsensus.cli.commands.lock import TIMED_OUT, check_grace, report
from clusterconsensus.cli.connection import run_with_store
from clusterconsensus.cli.supervised import run_supervised
from clusterconsensus.cli.supervisor import LOST
from clusterconsensus.command_line.exit_status import INVALID_OPTIONS
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.client import StoreClient
from clusterconsensus.store.model.errors import InvalidOperationError, LeaseLostError
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record
from clusterconsensus.store.recipes.cron_syntax import split_zone
from clusterconsensus.store.recipes.lease_guard import LeaseGuard
from clusterconsensus.store.recipes.tick_claimer import EARLY_SECONDS
from clusterconsensus.store.recipes.timetable import timetable
from clusterconsensus.util.executables import StartError, check_command

MAX_START_DELAY_SECONDS = 300.0
"""A call up to this long after a tick may have been started for that tick."""


def run(options: argparse.Namespace) -> int:
    """Run the command unless its period is claimed, and return the exit status."""
    try:
        timetable(options.every, options.cron, options.timezone)
    except (ValueError, InvalidOperationError) as error:
        report(str(error))
        return INVALID_OPTIONS
    if not check_grace(options):
        return INVALID_OPTIONS
    try:
        # The other hosts exit as soon as they see a claim, so returning it later is a last resort.
        check_command(options.program[0])
    except StartError as error:
        report(str(error))
        return error.status
    return run_with_store(options, StoreClient, lambda store: _claim_and_run(store, options))


async def _misses_local_tick(store: StoreClient, options: argparse.Namespace, now: float) -> bool:
    """Return whether a rule without a zone was due only in this host's zone, and no host ran it.

    A crontab fires in the host's zone, so its rule has other ticks than the same text in UTC.
    """
    offset = time.localtime(now).tm_gmtoff
    if not (offset and options.cron) or options.timezone or split_zone(options.cron)[1]:
        return False
    rule = timetable(None, options.cron, None)
    tolerance = rule.shortest_period() / 10  # for the differences between the hosts' clocks
    since = now - MAX_START_DELAY_SECONDS
    until = now + min(tolerance, EARLY_SECONDS)
    shifted_tick = rule.latest(since + offset, until + offset)
    if shifted_tick is None or (tick := shifted_tick - offset) == rule.latest(since, until):
        return False
    record = await store.entry(SCHEDULES + os.fsencode(options.schedule))
    return record is None or parse_record(record).started < tick - tolerance


async def _claim_and_run(store: StoreClient, options: argparse.Namespace) -> int:
    called_at = time.time()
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
        if await _misses_local_tick(store, options, called_at):
            report(
                "the command was not run, because --cron is read in UTC, and is due only in this "
                "host's time zone: add the crontab's zone, such as --timezone Europe/Berlin, or "
                "--timezone UTC"
            )
            return INVALID_OPTIONS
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
    except StartError as error:
        report(str(error))
        await claimer.finish(tick, "failed", returns_tick=True)
        return error.status
    except LeaseLostError:
        report(f"the lease of {claimer.label} was lost; the command was stopped")
        return LOST
    await claimer.finish(tick, "failed" if status else "done")
    return status
