"""The workers that are attached to the member's process, which decide how long it runs."""

import asyncio
import contextlib
import logging

from clusterconsensus.store.shared.process import messages
from clusterconsensus.store.shared.process.messages import Generation, Hello

LINGER_SECONDS = 8.0
"""How long the process outlives its last worker, so that it survives a reload."""

OFFER_SECONDS = 2.0
"""How long the remaining workers have to confirm that they can start a successor."""

REMINDER_SECONDS = 120.0
"""After this time, old workers that delay a restart are named in a warning."""

MAX_UNSENT_BYTES = 1024 * 1024
"""A worker that has not read this much gets no further log records."""

_log = logging.getLogger("clusterconsensus.store")


class Roster:
    """The connected workers.

    The process is needed as long as a worker of its own generation is connected, so two
    generations cannot restart it in turns. After that, it makes way at once for a generation that
    has arrived in its network since it started, and otherwise after ``LINGER_SECONDS``. If
    workers remain then, it stays until one of them can start a successor.

    Arguments:
        generation: That of the worker that started the process.
    """

    def __init__(self, generation: Generation) -> None:
        self._generation = generation
        """The installation and settings with which the member's process was started."""
        self._network = messages.network()
        """The id of this process's network namespace; "" if unknown."""
        self.workers: dict[asyncio.StreamWriter, Hello] = {}
        """The first message of each worker, by its connection, oldest first."""
        self.awaited_hellos = 0
        """The number of connections that have not sent a ``Hello``, and keep the process alive. A
        worker's parent holds one open while it replaces that worker."""
        self._chosen_successor: Hello | None = None
        """The worker in whose favour the process ends, after ``make_way``."""
        self._changed = asyncio.Event()
        """Set when a worker arrives, leaves or is chosen."""
        self.offered = asyncio.Event()
        """Set when a worker has shown that it could start the next member process."""
        self._reminder: asyncio.TimerHandle | None = None
        """The timer of the warning about old workers that delay a restart."""

    def add(self, writer: asyncio.StreamWriter, hello: Hello) -> None:
        """Register a worker. If it has other settings or code, log that a restart is pending."""
        self.workers[writer] = hello
        self._changed.set()
        # Before the member's process exits, it waits until a worker offers to start the next one.
        # If this worker's arrival means that the process is replaced, that wait can end.
        if self.is_superseded:
            self.offered.set()
        # Schedule a warning, in case workers with the old settings or code delay the restart.
        if self._reminder is None and self._new_generation_worker is not None:
            self._reminder = asyncio.get_running_loop().call_later(REMINDER_SECONDS, self._remind)
            if self._own_generation_pids:  # workers with the old settings or code remain
                _log.info(
                    "process %d has another installation or other settings; the shared member "
                    "restarts when the processes with the old ones have exited",
                    hello.pid,
                )

    def remove(self, writer: asyncio.StreamWriter) -> None:
        """Forget a worker."""
        del self.workers[writer]
        self._changed.set()

    def is_in_same_network(self, hello: Hello) -> bool:
        """Return whether a worker is in this process's network, as far as that is known."""
        return hello.network in ("", self._network) or not self._network

    def make_way(self, hello: Hello) -> bool:
        """End the process in favour of a worker. Return False if it is ending already."""
        if self.is_superseded:
            return False
        self._chosen_successor = hello
        self._changed.set()
        return True

    @property
    def _own_generation_pids(self) -> list[int]:
        return [each.pid for each in self.workers.values() if each.generation == self._generation]

    @property
    def _new_generation_worker(self) -> Hello | None:
        """The latest worker of another generation that has started since this process did.

        Those in this process's network come first.
        """
        workers = reversed(self.workers.values())
        found = (each for each in workers if each.is_new and each.generation != self._generation)
        return max(found, key=self.is_in_same_network, default=None)

    @property
    def is_superseded(self) -> bool:
        """Whether the member's process is about to make way for another one.

        That is so if a worker was chosen to start the next one. It is also so if a worker with
        other code or settings has started in this network, and none with the old ones remains.
        """
        if self._chosen_successor is not None:
            return True
        return (
            self._new_generation_worker is not None
            and self.is_in_same_network(self._new_generation_worker)
            and not self._own_generation_pids
        )

    @property
    def _successor_generation(self) -> Generation:
        """The generation that should start the next process."""
        if self._chosen_successor is not None:
            return self._chosen_successor.generation
        if self._own_generation_pids or not self.workers:
            return self._generation
        latest = max(reversed(self.workers.values()), key=self.is_in_same_network)
        return (self._new_generation_worker or latest).generation

    def _remind(self) -> None:
        """Warn about the old workers that still keep the member from restarting."""
        self._reminder = None
        if self._new_generation_worker is not None and self._own_generation_pids:
            _log.warning(
                "the shared member does not use the installation or settings of process %d, "
                "because these processes still have the old ones: %s",
                self._new_generation_worker.pid,
                ", ".join(map(str, self._own_generation_pids)),
            )

    async def wait_until_unused(self) -> None:
        """Return when the process should exit."""
        await self._linger()
        while not (self.is_superseded or await self._can_leave()):
            await self._linger()

    async def _can_leave(self) -> bool:
        """Return whether the member's process may exit: no worker remains, or one can restart it.

        A new process inherits the network namespace of the worker that starts it. So the workers in
        the present namespace are asked, or all workers if none is there.
        """
        if self.awaited_hellos:  # a worker has connected, but has not introduced itself yet
            return False
        in_same_network = {
            writer: hello
            for writer, hello in self.workers.items()
            if self.is_in_same_network(hello)
        }
        asked = in_same_network or self.workers
        if not asked:
            return True
        self.offered.clear()
        # ``Wanted`` names a problem that the worker must not have. A worker whose code is still
        # installed responds, which sets ``offered``.
        for writer in asked:
            tell(writer, messages.Wanted(messages.Problem.UNINSTALLED))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.offered.wait(), OFFER_SECONDS)
        # If a worker with this process's own code and settings has arrived during the wait, the
        # process is needed again.
        return self.offered.is_set() and not self._own_generation_pids

    async def _linger(self) -> None:
        """Wait until the member's process is to be replaced, or has been unneeded for a while.

        It is unneeded while no worker of its own generation, with the same code and settings, is
        connected. The timer of ``LINGER_SECONDS`` runs only during that time.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as linger:
                while not self.is_superseded:
                    if self._own_generation_pids:
                        linger.reschedule(None)
                    elif linger.when() is None:
                        linger.reschedule(asyncio.get_running_loop().time() + LINGER_SECONDS)
                    self._changed.clear()
                    await self._changed.wait()

    def tell_all(self, notice: messages.Notice) -> None:
        """Send a message to every worker."""
        for writer in self.workers:
            tell(writer, notice)

    def tell_stopping(self) -> None:
        """Tell the workers that the member's process exits, and who should start the next one.

        If the process exits in favour of one worker, that worker is preferred; otherwise, those in
        the process's network namespace are. The others must yield: they wait a moment before they
        try. So do workers whose code and settings differ from the generation ``successor``.
        """
        successor = self._successor_generation
        for writer, hello in self.workers.items():
            is_preferred = (
                self.is_in_same_network(hello)
                if self._chosen_successor is None
                else hello is self._chosen_successor
            )
            tell(writer, messages.Stopping(successor, must_yield=not is_preferred))

    def tell_own_generation(self, notice: messages.Notice) -> None:
        """Send a message to the workers of this process's generation."""
        for writer, hello in self.workers.items():
            if hello.generation == self._generation:
                tell(writer, notice)

    def log(self, record: messages.Log) -> None:
        """Send a record to the latest worker of each server, so that each log has it once."""
        # Two containers can use the same number for their process groups.
        servers = {(each.network, each.group): writer for writer, each in self.workers.items()}
        for writer in servers.values():
            if writer.transport.get_write_buffer_size() < MAX_UNSENT_BYTES:
                tell(writer, record)


def tell(writer: asyncio.StreamWriter, notice: messages.Notice | messages.Offer) -> None:
    """Send a message without waiting, because the other side may be suspended."""
    if not writer.is_closing():
        writer.write(messages.encode(notice))
