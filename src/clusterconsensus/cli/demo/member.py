"""A member process: a participant with the bank, and a loopback server for the writers.

Like any application that embeds the library, it starts a participant and submits changes. The
server passes on the participant's outcome: *done* for a result, *refused* if the change was not
applied, and *unknown* otherwise.
"""

import asyncio
import contextlib
import logging
import signal
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from clusterconsensus.cli.demo.bank import Bank, Book, Transfer
from clusterconsensus.cli.demo.plan import MemberArguments
from clusterconsensus.cli.demo.protocol import (
    HOST,
    MAX_LINE_BYTES,
    Add,
    AnyRequest,
    AnyResponse,
    BookResponse,
    Bootstrap,
    Done,
    DoTransfer,
    GetBook,
    GetStatus,
    Refused,
    Status,
    Unknown,
    decode_request,
    line_of,
)
from clusterconsensus.cli.demo.receipts import ReceiptBank
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import ConsensusError, NotAppliedError, Outcome, OutcomeUnknownError
from clusterconsensus.participant import Participant
from clusterconsensus.settings import Settings
from clusterconsensus.transport.tcp import TcpTransport
lazy from clusterconsensus.admin import Admin

CLUSTER = "bank"
STOPPED_BY_ITSELF = 70

EARLY_SECONDS = 0.2
MAX_EARLY = 10_000


class EarlyAcknowledger:
    """A deliberate durability bug, so that a test can see the check fail.

    A transfer is acknowledged when it is queued and submitted only later. Killing the process loses
    the queued transfers. The newest one stays queued until ``flush``, so that a kill never finds
    the queue empty while the writers run.
    """

    def __init__(self, participant: Participant[Bank]) -> None:
        self._participant = participant
        self._queue: asyncio.Queue[Transfer] = asyncio.Queue(MAX_EARLY)
        self._held_back = 0
        self._handing_over = 0

    @property
    def waiting(self) -> int:
        """The number of acknowledged transfers that are yet to be committed."""
        return self._queue.qsize() + self._handing_over

    async def submit(self, transfer: Transfer) -> None:
        """Queue a transfer; wait only if the queue is full."""
        await self._queue.put(transfer)
        self._held_back = 1

    def flush(self) -> None:
        """Let the next round submit the newest transfer too."""
        self._held_back = 0

    async def run(self) -> None:
        """Submit the queued transfers periodically."""
        while True:
            await asyncio.sleep(EARLY_SECONDS)
            self._handing_over = self._queue.qsize() - self._held_back
            changes = [self._queue.get_nowait() for _ in range(self._handing_over)]
            await asyncio.gather(*map(self._commit, changes))
            self._handing_over = 0

    async def _commit(self, transfer: Transfer) -> None:
        """Apply a transfer exactly once, so that an overload or a failover does not lose it."""
        unknown = None
        while True:
            try:
                if unknown is None:
                    await self._participant.submit(transfer)
                else:
                    await self._participant.retry(unknown)
                return
            except OutcomeUnknownError as error:
                unknown = unknown or error
            except NotAppliedError:
                pass
            await asyncio.sleep(EARLY_SECONDS)


class MemberServer:
    """The request handler of one member.

    Arguments:
        participant: A started participant.
        early: The deliberate bug, or None for a correct member.
    """

    def __init__(self, participant: Participant[Any], early: EarlyAcknowledger | None) -> None:
        self._participant = participant
        self._early = early
        self._submit: Callable[[Transfer], Awaitable[object]] = (early or participant).submit
        if isinstance(participant.state, ReceiptBank):
            self._submit = partial(participant.call, ReceiptBank.enter)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve the requests of one connection, one at a time."""
        with contextlib.suppress(OSError):  # the client disconnected
            try:
                while line := await reader.readline():
                    writer.write(line_of(await self.answer(decode_request(line))))
                    await writer.drain()
            finally:
                writer.close()

    async def answer(self, request: AnyRequest) -> AnyResponse:
        """Handle a request, converting an error to ``Refused`` or ``Unknown``."""
        try:
            return await self._answer(request)
        except ConsensusError as error:
            reason = f"{type(error).__name__}: {error}"
            if error.outcome is Outcome.NOT_APPLIED:
                return Refused(reason)
            return Unknown(reason)

    async def _answer(self, request: AnyRequest) -> AnyResponse:
        participant = self._participant
        match request:
            case DoTransfer(transfer=transfer):
                result = await self._submit(transfer)
                return Done(result if isinstance(result, str) else "")
            case GetStatus(flush=flush):
                if flush and self._early is not None:
                    self._early.flush()
                return self._status()
            case GetBook(linearizable=False):
                return BookResponse(await participant.read(_copy_of_book, consistency="local"))
            case GetBook():
                return BookResponse(await participant.read(_copy_of_book))
            case Bootstrap():
                await participant.init_master()
                return Done()
            case Add(id=member_id, address=address):
                await participant.add_participant(Member(id=member_id, address=address))
                return Done()

    def _status(self) -> Status:
        status = self._participant.status()
        return Status(
            id=status.member.id,
            role=str(status.role),
            ballot=str(status.ballot),
            master="" if status.master is None else status.master.id,
            last_sequence=status.last_sequence,
            commit=status.commit_sequence,
            applied=status.applied_sequence,
            members=[seat.id for seat in status.members],
            waiting=0 if self._early is None else self._early.waiting,
        )


def _copy_of_book(bank: Bank | ReceiptBank) -> Book:
    return bank.book.copy() if isinstance(bank, Bank) else bank.book()


def _dashboard(
    participant: Participant[Any], dashboards: dict[str, str]
) -> contextlib.AbstractAsyncContextManager[object]:
    """Return the admin listener's context manager, or a no-op without ``--dashboard``."""
    if not dashboards:
        return contextlib.nullcontext()
    return Admin(participant, address=dashboards[participant.member.id], others=dashboards)


async def _run(order: MemberArguments) -> int:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    is_class = order.is_nondeterministic
    participant: Participant[Any] = Participant(
        cluster=CLUSTER,
        member=Member(id=order.id, address=order.address),
        state=ReceiptBank() if is_class else Bank(),
        directory=order.directory,
        transport=TcpTransport(order.address),
        settings=Settings(),
        codec=None if is_class else MsgpackCodec(change_type=Transfer, result_type=int),
    )
    async with _dashboard(participant, order.dashboards), participant:
        early = EarlyAcknowledger(participant) if order.unsafe_acknowledge_early else None
        handing_over = None if early is None else asyncio.create_task(early.run())
        server = MemberServer(participant, early)
        listener = await asyncio.start_server(
            server.serve, HOST, order.port, limit=MAX_LINE_BYTES, reuse_address=True
        )
        stopping = asyncio.create_task(stop.wait())
        closed = asyncio.create_task(participant.wait_closed())
        await asyncio.wait((stopping, closed), return_when=asyncio.FIRST_COMPLETED)
        listener.close()
        if handing_over is not None:
            handing_over.cancel()
        if not closed.done():
            closed.cancel()
            return 0
        stopping.cancel()
        print(f"the participant has stopped: {closed.exception()}", file=sys.stderr)
        return STOPPED_BY_ITSELF


def run(order: MemberArguments) -> None:
    """Run a member until SIGTERM. Exit with status 70 if the participant stops by itself."""
    logging.basicConfig(
        level=logging.INFO,
        format="%(asctime)s %(levelname)s %(name)s: %(message)s",
        stream=sys.stderr,
    )
    sys.exit(asyncio.run(_run(order)))
