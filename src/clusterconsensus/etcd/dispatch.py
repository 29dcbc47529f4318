"""The lifecycle of a call, shared by gRPC and JSON: permissions, deadline, budget, cancellation."""

import asyncio
import logging
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing

from google.protobuf.message import Message

from clusterconsensus.errors import ConsensusError, OverloadedError
from clusterconsensus.etcd.access import Identity
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.budget import Budget
from clusterconsensus.etcd.errors import NO_LEADER, SERVER_STOPPED, Code, EtcdError, translated
from clusterconsensus.etcd.methods import READ_AND_SUBMIT, Method
from clusterconsensus.etcd.responses import Response, Sliced
from clusterconsensus.store.member.pacing import wait_for_reader
from clusterconsensus.store.model.operations import Change
from clusterconsensus.store.model.permissions import returns_entries

MIB = 1024 * 1024

ENCODING_BYTES = 256 * MIB
"""Memory for encoding large responses. Further responses wait unencoded."""
ENCODING_BYTES_PER_CONNECTION = 32 * MIB

BACKLOG_BYTES = 256 * MIB
"""Memory for unprocessed requests and for responses that wait. Further calls fail."""
BACKLOG_BYTES_PER_CONNECTION = 128 * MIB

RESULT_BYTES = 128 * MIB
"""Memory for the unread results of writes. Unlike those of reads, they are copies of the data."""
RESULT_BYTES_PER_CONNECTION = 32 * MIB
RESULT_WAIT_SECONDS = 5.0
"""How long a write that returns data waits for that memory, before it is refused."""

LEADERLESS_ELECTIONS = 4
"""How many election timeouts a stream that requires a leader survives without one."""

DRAIN_SECONDS = 1.0
"""How long requests in flight may take to finish when the port closes."""

_TIMEOUT = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}

_log = logging.getLogger("clusterconsensus.etcd")


class Dispatcher:
    """The methods, the budgets and the running calls of one port."""

    def __init__(self, backend: Backend, methods: Iterable[Method]) -> None:
        self.backend = backend
        self.methods = {method.grpc.encode(): method for method in methods}
        self.encoding = Budget(ENCODING_BYTES, "encoded responses")
        self.backlog = Budget(BACKLOG_BYTES, "the buffered requests and unread responses")
        self.results = Budget(RESULT_BYTES, "the unread results of writes")
        self.running: dict[asyncio.Task[None], EtcdCall] = {}
        self.is_stopping = False

    async def stop(self) -> None:
        """Refuse new calls, let short ones finish, end the others and wait for their cleanup."""
        self.is_stopping = True
        try:
            if short := [task for task, call in self.running.items() if call.method.is_short]:
                await asyncio.wait(short, timeout=DRAIN_SECONDS)
        finally:
            for call in tuple(self.running.values()):
                call.fail(EtcdError(Code.UNAVAILABLE, SERVER_STOPPED))
        await asyncio.gather(*self.running, return_exceptions=True)


class Peer:
    """The identity of one connection, and its shares of the budgets."""

    def __init__(self, dispatcher: Dispatcher, identity: Identity) -> None:
        self.dispatcher = dispatcher
        self.identity = identity
        self.encoding = dispatcher.encoding.share(ENCODING_BYTES_PER_CONNECTION)
        self.backlog = dispatcher.backlog.share(BACKLOG_BYTES_PER_CONNECTION)
        self.results = dispatcher.results.share(RESULT_BYTES_PER_CONNECTION)

    async def wait_for_room(self, change: Change) -> None:
        """Delay a change until its result may be kept: once applied, it must get a response."""
        if self.results.is_overdrawn and returns_entries(change):
            try:
                async with asyncio.timeout(RESULT_WAIT_SECONDS):
                    await self.results.acquire(0)
            except TimeoutError:
                raise OverloadedError(
                    f"unread results exceed the limit of {RESULT_BYTES_PER_CONNECTION} bytes per "
                    f"connection, or {RESULT_BYTES} for all"
                ) from None


class EtcdCall(ABC):
    """One call, whose handler runs in a task of its own.

    When the client cancels or disconnects, its deadline passes or the port closes, the task is
    cancelled exactly once, so the handler can await its cleanup.
    """

    def __init__(self, peer: Peer, method: Method) -> None:
        self.method = method
        self._peer = peer
        self._backend = peer.dispatcher.backend
        self._task: asyncio.Task[None] | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._has_ended = False

    @abstractmethod
    async def _receive(self) -> Message | None:
        """Return the next request, or None after the last one."""

    @abstractmethod
    async def _send_message(self, message: Message) -> None:
        """Send a small response."""

    @abstractmethod
    async def _send_sliced(self, response: Sliced) -> None:
        """Send a large response, for which memory is reserved."""

    @abstractmethod
    def _send_status(self, error: EtcdError | None) -> None:
        """Report the end of the call to the client."""

    def start(self, timeout: bytes | None, requires_leader: bool) -> None:
        """Start the handler. ``timeout`` is the value of the header ``grpc-timeout``."""
        loop, dispatcher = asyncio.get_running_loop(), self._peer.dispatcher
        if dispatcher.is_stopping:
            self.fail(EtcdError(Code.UNAVAILABLE, SERVER_STOPPED))
            return
        if timeout:
            if (match := _TIMEOUT.fullmatch(timeout)) is None:
                text = timeout.decode(errors="replace")
                self.fail(EtcdError(Code.INTERNAL, f"malformed grpc-timeout: {text}"))
                return
            self._deadline = loop.call_later(int(match[1]) * _UNITS[match[2]], self._on_deadline)
        if requires_leader and self.method.gives_stream:
            # Unlike etcd, accept it during an election: the clients of a failed leader reconnect
            # just then, and would give up their watches.
            seconds = LEADERLESS_ELECTIONS * self._backend.election_seconds
            if self._backend.is_leaderless_for(seconds):
                self._on_leaderless()
                return
            self._backend.leader.add(self._on_leaderless, seconds)
        self._task = loop.create_task(self._run())
        dispatcher.running[self._task] = self
        self._task.add_done_callback(dispatcher.running.pop)

    def cancelled(self) -> None:
        """Cancel the handler, because the client no longer waits for it."""
        if not self._has_ended:
            self._release()
            if self._task is not None:
                self._task.cancel()
                self._task = None  # or a cycle through its error would keep the response

    def fail(self, error: EtcdError) -> None:
        """Report an error to the client and cancel the handler."""
        if not self._has_ended:
            self._send_status(error)
            self.cancelled()

    def _on_deadline(self) -> None:
        self.fail(EtcdError(Code.DEADLINE_EXCEEDED, "context deadline exceeded"))

    def _on_leaderless(self) -> None:
        self.fail(EtcdError(Code.UNAVAILABLE, NO_LEADER))

    def _release(self) -> None:
        """Mark the call as ended and free what it holds."""
        self._has_ended = True
        if self._deadline is not None:
            self._deadline.cancel()
        if self.method.gives_stream:
            self._backend.leader.discard(self._on_leaderless)

    async def _run(self) -> None:
        failure = None
        try:
            await self._handle()
        except (EtcdError, ConsensusError) as error:
            # A copy has no traceback, which would keep the request in a reference cycle.
            failure = EtcdError(translated(error).code, translated(error).message)
        except Exception:
            _log.exception("%s failed", self.method.grpc)
            failure = EtcdError(Code.UNKNOWN, "internal error; see the member's log")
        if not self._has_ended:
            self._release()
            self._send_status(failure)

    async def _handle(self) -> None:
        method, identity = self.method, self._peer.identity
        if not callable(method.permissions):
            identity.require(method.permissions)
        request = self._requests() if method.takes_stream else await self._receive()
        if request is None:
            raise EtcdError(Code.INTERNAL, "grpc: the request has no message")
        if callable(method.permissions) and not identity.permissions >= READ_AND_SUBMIT:
            identity.require(method.permissions(request))
        if method.gives_stream:
            async with aclosing(method.handler(request)) as responses:
                async for response in responses:
                    await self._send(response)
                    del response  # an idle stream must not keep its last response
        elif callable(method.permissions):  # Put, DeleteRange or Txn
            wait_for_reader.set(self._peer.wait_for_room)
            response = await method.handler(request)
            if not isinstance(response, Sliced):
                await self._send(response)
                return
            size = response.buffer_bytes
            self._peer.results.overdraw(size)
            try:
                await self._send(response)
            finally:
                self._peer.results.release(size)
        else:
            await self._send(await method.handler(request))

    async def _requests(self) -> AsyncIterator[Message]:
        while (request := await self._receive()) is not None:
            yield request
            await self._backend.slicer.pace()

    async def _send(self, response: Response) -> None:
        if self._has_ended:
            return
        if not isinstance(response, Sliced):
            await self._send_message(response)
            return
        peer = self._peer
        # A write is applied by now. UNAVAILABLE is the code that leaves the outcome open.
        peer.backlog.take(response.retained_bytes, Code.UNAVAILABLE)
        try:
            await peer.encoding.acquire(response.buffer_bytes)
            try:
                await self._send_sliced(response)
            finally:
                peer.encoding.release(response.buffer_bytes)
        finally:
            peer.backlog.release(response.retained_bytes)
