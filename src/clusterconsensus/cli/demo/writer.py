"""A writer process, which submits transfers and records their outcomes.

A writer runs several *lanes*. Each lane has one transfer in flight, and records its outcome in the
writer's journal before it starts the next:

* ``acknowledged``: a member reported success. The transfer must never be lost.
* ``unknown``: the connection broke or the request timed out. The transfer may have been applied, so
  it is never retried.
* ``refused``: the transfer was never sent, or the member reported it as not applied. The lane then
  retries the *same* id, so a false report would show as a duplicate. Only a lane's last transfer
  can end with this outcome.

Only the writer uses its journal, so the final check does not rely on the members. The journal needs
no fsync, because writers are never killed and the machine keeps running.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator, Sequence
from enum import StrEnum
from pathlib import Path

from clusterconsensus.cli.demo.bank import Transfer, transfer_of
from clusterconsensus.cli.demo.plan import WriterArguments
from clusterconsensus.cli.demo.protocol import Connection, Done, DoTransfer, Refused

PATIENCE_SECONDS = 3.0
"""Response timeout. It exceeds the failover time after a freeze, so that only writes through the
frozen member have an unknown outcome.
"""

PAUSE_SECONDS = 0.02
"""Delay between attempts while no member accepts a transfer."""

HOME_SECONDS = 1.0
"""Time for which a lane avoids its preferred member after a failure."""


class TransferOutcome(StrEnum):
    """The outcome of a transfer, as the writer knows it."""

    ACKNOWLEDGED = "acknowledged"
    UNKNOWN = "unknown"
    REFUSED = "refused"


class OutcomeFile:
    """A writer's record of outcomes, with one unbuffered line per transfer."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def record(self, outcome: TransferOutcome, transfer_id: str, receipt: str = "") -> None:
        """Append a line and pass it to the operating system."""
        os.write(self._file, f"{outcome} {transfer_id} {receipt}".rstrip().encode() + b"\n")

    def close(self) -> None:
        os.close(self._file)


def read_journal(path: Path) -> Iterator[tuple[TransferOutcome, str]]:
    """Yield a journal's records in order."""
    with path.open(encoding="utf-8") as lines:
        for line in lines:
            outcome, transfer_id, *_ = line.split()
            yield TransferOutcome(outcome), transfer_id


def read_receipts(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the id and the receipt of each transfer in a journal that has one."""
    with path.open(encoding="utf-8") as lines:
        for line in lines:
            _, transfer_id, *receipt = line.split()
            if receipt:
                yield transfer_id, receipt[0]


class Lane:
    """A sequential client that submits one transfer at a time.

    Arguments:
        name: Part of the ids, unique in the run.
        seed: The seed from which the transfers are derived.
        ports: The ports of all members.
        home: Index of the member that this lane uses while it can.
        journal: The journal that receives the outcomes.
    """

    def __init__(
        self, name: str, seed: int, ports: Sequence[int], home: int, journal: OutcomeFile
    ) -> None:
        self._name = name
        self._seed = seed
        self._ports = ports
        self._home = home % len(ports)
        self.at = self._home
        """Index of the member that is used now."""
        self.receipt = ""
        """The receipt of the transfer that was settled last, if it has one."""
        self._away_until = 0.0
        self._journal = journal
        self._connection: Connection | None = None

    async def run(self, stop: asyncio.Event) -> None:
        """Submit transfers until ``stop`` is set, finishing the one in flight."""
        number = 0
        while not stop.is_set():
            number += 1
            transfer = transfer_of(f"{self._name}.{number}", self._seed)
            outcome = await self.settle(transfer, stop)
            self._journal.record(outcome, transfer.id, self.receipt)
        self.hang_up()

    async def settle(self, transfer: Transfer, stop: asyncio.Event) -> TransferOutcome:
        """Submit one transfer, retrying while that is safe, and return its outcome."""
        self.receipt = ""
        while True:
            connection = await self._connect()
            if connection is not None:
                outcome = await self._ask(connection, transfer)
                if outcome is not TransferOutcome.REFUSED:
                    return outcome
            if stop.is_set():
                return TransferOutcome.REFUSED
            await asyncio.sleep(PAUSE_SECONDS)

    async def _ask(self, connection: Connection, transfer: Transfer) -> TransferOutcome:
        try:
            async with asyncio.timeout(PATIENCE_SECONDS):
                answer = await connection.ask(DoTransfer(transfer))
        except OSError, TimeoutError:
            self._move_on()
            return TransferOutcome.UNKNOWN
        if isinstance(answer, Done):
            self.receipt = answer.receipt
            return TransferOutcome.ACKNOWLEDGED
        self._move_on()
        return TransferOutcome.REFUSED if isinstance(answer, Refused) else TransferOutcome.UNKNOWN

    async def _connect(self) -> Connection | None:
        """The connection in use, or a new one; None if this member cannot be reached now."""
        now = asyncio.get_running_loop().time()
        if self.at != self._home and now >= self._away_until:
            self.hang_up()
            self.at = self._home
        if self._connection is None:
            try:
                async with asyncio.timeout(PATIENCE_SECONDS):
                    self._connection = await Connection.open(self._ports[self.at])
            except OSError, TimeoutError:
                self._move_on()
        return self._connection

    def _move_on(self) -> None:
        """Switch to the next member; the lane returns to its preferred member later."""
        self.hang_up()
        if self.at == self._home:
            self._away_until = asyncio.get_running_loop().time() + HOME_SECONDS
        self.at = (self.at + 1) % len(self._ports)

    def hang_up(self) -> None:
        """Close the connection, if there is one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


async def _run(order: WriterArguments) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    journal = OutcomeFile(Path(order.journal))
    with contextlib.closing(journal):
        async with asyncio.TaskGroup() as lanes:
            for number in range(order.lanes):
                name = f"{order.name}.{number}"
                lane = Lane(name, order.seed, order.ports, number, journal)
                lanes.create_task(lane.run(stop))


def run(order: WriterArguments) -> None:
    """Submit transfers until SIGTERM, then finish those in flight."""
    asyncio.run(_run(order))
