"""A fault-tolerant cron on a custom state machine. For a ready-made one, see ``Store.schedule``.

::

    MEMBERS=a=127.0.0.1:7001,b=127.0.0.1:7002,c=127.0.0.1:7003
    python examples/state_machines/leader_cron.py --id a --members $MEMBERS --directory ~/demo/a \\
        --job hello 5 'echo turn $TURN, token $TOKEN'

Start ``b`` and ``c`` in the same way, with the same jobs.

Each period of a job is a *turn*, numbered from the Unix epoch, and the master runs it. A master
that was partitioned or frozen may not know that it has been replaced. So a member first claims the
turn with a replicated change, and only the first claim succeeds.

``TOKEN`` is a fencing token that grows with each claim. The job's target should reject a token
lower than the highest it has seen. That stops a frozen job that resumes after a later turn has run.

If a member dies during a turn, the turn is not repeated, because its progress is unknown.
"""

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
    """A shell command and its period."""

    name: str
    seconds: float
    command: str


class Turns:
    """The replicated state: the latest claimed turn of each job.

    A change is ``[job, turn]``. It returns a token, or None if the turn is already claimed.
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
    """Keeps an ``asyncio.Event`` set while this member is the master."""

    def __init__(self) -> None:
        self.now = asyncio.Event()

    def on_become_master(self) -> None:
        self.now.set()

    def on_lose_master(self) -> None:
        self.now.clear()


async def claim(turns: Participant[Turns], job: str, turn: int) -> int | None:
    """Claim a turn. Return its fencing token, or None if it is already claimed.

    Raises:
        ConsensusError: the claim failed, or its outcome is unknown.
    """
    try:
        token: int | None = await turns.submit([job, turn])
    except OutcomeUnknownError as error:
        token = await turns.retry(error)  # the original result, if the claim was applied
    return token


async def run(job: Job, turn: int, token: int, member_id: str) -> None:
    """Run a job's command for one turn, and wait until it exits."""
    more = {"TURN": str(turn), "TOKEN": str(token), "MEMBER": member_id}
    process = await asyncio.create_subprocess_shell(job.command, env={**os.environ, **more})
    try:
        status = await process.wait()
    except asyncio.CancelledError:
        process.terminate()
        await process.wait()
        raise
    logging.info("%s: turn %d, token %d: exit status %d", job.name, turn, token, status)


async def run_periodically(job: Job, turns: Participant[Turns], leading: Leading) -> None:
    """Run each turn of a job that is due while this member is the master.

    After a failover, the new master tries the current turn, in case the old master did not claim
    it. Turns that pass entirely without a master are skipped.
    """
    while True:
        await leading.now.wait()
        turn = int(time.time() // job.seconds)
        try:
            token = await claim(turns, job.name, turn)
        except ConsensusError as error:
            logging.warning("%s: failed to claim turn %d: %s", job.name, turn, error)
        else:
            if token is not None:
                await run(job, turn, token, turns.member.id)
        await asyncio.sleep(max(0.01, (turn + 1) * job.seconds - time.time()))


def addresses(text: str) -> dict[str, str]:
    """Parse a member list such as ``a=HOST:PORT,b=HOST:PORT``."""
    return {name: address for name, _, address in (each.partition("=") for each in text.split(","))}


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description="Run periodic jobs on one member of a cluster.")
    parser.add_argument("--id", required=True, help="this member's id")
    parser.add_argument(
        "--members",
        required=True,
        type=addresses,
        metavar="ID=HOST:PORT,...",
        help="all members; give every member the same list",
    )
    parser.add_argument("--directory", required=True, type=Path, help="data directory")
    parser.add_argument(
        "--job",
        action="append",
        nargs=3,
        required=True,
        metavar=("NAME", "SECONDS", "COMMAND"),
        help="run COMMAND every SECONDS; may be repeated",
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
    """Run a member, and run the jobs while it is the master."""
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)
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
        jobs = [asyncio.create_task(run_periodically(job, turns, leading)) for job in options.job]
        try:
            await turns.wait_closed()
        finally:
            for task in jobs:
                task.cancel()
            await asyncio.gather(*jobs, return_exceptions=True)


def main() -> int:
    """Run the program and return its exit status."""
    logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stderr)
    logging.getLogger("clusterconsensus").setLevel(logging.WARNING)
    try:
        with contextlib.suppress(asyncio.CancelledError):
            asyncio.run(serve(parse()))
    except ConsensusError as error:
        logging.error("error %s: %s", error.code, error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
