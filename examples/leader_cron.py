"""Jobs that run at fixed times on one member of a cluster, whichever lives: cron without a host
that must not fail.

::

    MEMBERS=a=127.0.0.1:7001,b=127.0.0.1:7002,c=127.0.0.1:7003
    python examples/leader_cron.py --id a --members $MEMBERS --directory var/a \\
        --job hello 5 'echo turn $TURN, token $TOKEN'

And the same with ``b`` and ``c``.

A job has a turn every so many seconds, counted from 1970, and the master runs it. But who leads is
only what each member believes: a master that was cut off, or stopped for a while, may still think
so while another one leads. So before a turn is run it is *taken*, by a change in the replicated
log, and the log gives each turn away once. The old master's attempt comes too late, whenever it
comes.

``TOKEN`` is the place of that change in the log. It only grows. Whatever the job writes to should
keep the highest token it has seen and refuse a lower one: that also stops a job that was frozen in
the middle and goes on after another turn has run.

A turn whose runner dies in the middle is not run again: nobody can know how far it came. Give each
member the same jobs.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import logging
import os
import signal
import sys
import time
from pathlib import Path
from typing import NamedTuple

from clusterconsensus import (
    ConsensusError,
    Context,
    EventHandler,
    OutcomeUnknownError,
    Participant,
    Readable,
)


class Job(NamedTuple):
    """What to run, and how often."""

    name: str
    seconds: float
    command: str


class Turns:
    """The replicated state: of each job the newest turn that was taken.

    A change is ``[job, turn]``; its result is a token, or None if the turn was taken before.
    """

    def __init__(self) -> None:
        self.taken: dict[str, int] = {}

    def apply(self, change: tuple[str, int], context: Context) -> int | None:
        job, turn = change
        if turn <= self.taken.get(job, -1):
            return None
        self.taken[job] = turn
        return context.token

    def snapshot(self) -> bytes:
        return json.dumps(self.taken).encode()

    def install(self, snapshot: Readable) -> None:
        self.taken = json.loads(snapshot.read())


class Leading(EventHandler):
    """Lets the jobs wait for the mastership."""

    def __init__(self) -> None:
        self.now = asyncio.Event()

    def on_become_master(self) -> None:
        self.now.set()

    def on_lose_master(self) -> None:
        self.now.clear()


async def take(turns: Participant[Turns], job: str, turn: int) -> int | None:
    """Take a turn; returns its token, or None if it is not ours.

    Raises:
        ConsensusError: it could not be taken, or nobody can tell whether it was.
    """
    try:
        token: int | None = await turns.submit([job, turn])
    except OutcomeUnknownError as error:
        token = await turns.retry(error)  # the answer to the first attempt, if that came through
    return token


async def run(job: Job, turn: int, token: int, member_id: str) -> None:
    """Run one turn of a job to its end."""
    more = {"TURN": str(turn), "TOKEN": str(token), "MEMBER": member_id}
    process = await asyncio.create_subprocess_shell(job.command, env={**os.environ, **more})
    try:
        status = await process.wait()
    except asyncio.CancelledError:
        process.terminate()
        await process.wait()
        raise
    logging.info("%s: turn %d, token %d: exit status %d", job.name, turn, token, status)


async def keep(job: Job, turns: Participant[Turns], leading: Leading) -> None:
    """Run each turn of a job that falls into this member's mastership, for ever.

    After a fail-over the new master begins with the turn that is due, in case the old one did not
    live to take it. Turns in which nobody led at all are left out.
    """
    while True:
        await leading.now.wait()
        turn = int(time.time() // job.seconds)
        try:
            token = await take(turns, job.name, turn)
        except ConsensusError as error:
            logging.warning("%s: turn %d was not taken here: %s", job.name, turn, error)
        else:
            if token is not None:
                await run(job, turn, token, turns.member.id)
        await asyncio.sleep(max(0.01, (turn + 1) * job.seconds - time.time()))


def addresses(text: str) -> dict[str, str]:
    """The members of ``a=HOST:PORT,b=HOST:PORT``."""
    return {name: address for name, _, address in (each.partition("=") for each in text.split(","))}


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description="Jobs that one living member runs.")
    parser.add_argument("--id", required=True, help="this member's id")
    parser.add_argument(
        "--members",
        required=True,
        type=addresses,
        metavar="ID=HOST:PORT,...",
        help="all members, the same for each of them",
    )
    parser.add_argument("--directory", required=True, type=Path, help="where its journal lives")
    parser.add_argument(
        "--job",
        action="append",
        nargs=3,
        required=True,
        metavar=("NAME", "SECONDS", "COMMAND"),
        help="may be repeated",
    )
    options = parser.parse_args(arguments)
    try:
        options.job = [Job(name, float(seconds), command) for name, seconds, command in options.job]
    except ValueError as error:
        parser.error(f"--job NAME SECONDS COMMAND: {error}")
    if any(job.seconds <= 0 for job in options.job):
        parser.error("--job NAME SECONDS COMMAND: SECONDS must be above 0")
    return options


async def serve(options: argparse.Namespace) -> None:
    """Be a member of the cluster, and run jobs while leading it."""
    options.directory.parent.mkdir(parents=True, exist_ok=True)
    leading = Leading()
    async with Participant(
        cluster="cron",
        member=options.id,
        members=options.members,
        state=Turns(),
        directory=options.directory,
        event_handler=leading,
    ) as turns:
        ended = asyncio.create_task(turns.wait_closed())
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, ended.cancel)
        jobs = [asyncio.create_task(keep(job, turns, leading)) for job in options.job]
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await ended
        finally:
            for task in jobs:
                task.cancel()
            await asyncio.gather(*jobs, return_exceptions=True)


def main() -> int:
    """Run the program; returns its exit status."""
    logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stderr)
    logging.getLogger("clusterconsensus").setLevel(logging.WARNING)
    try:
        asyncio.run(serve(parse()))
    except ConsensusError as error:
        logging.error("error %s: %s", error.code, error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
