"""Moves the member to a worker that can run it, if what it inherited has become useless.

The process has the network, the mounts and the installation of the worker that started it. While it
has a problem with them, it asks the workers (``Search``). It makes way only for a worker that has
shown that it does not have that problem (``answer``), so an outage elsewhere never restarts it.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Sequence

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import TransportError
from clusterconsensus.store.shared.candidate import Candidate
from clusterconsensus.store.shared.config import MemberConfig
from clusterconsensus.store.shared.process import messages
from clusterconsensus.store.shared.process.messages import Hello, Problem
from clusterconsensus.store.shared.process.roster import Roster, tell
from clusterconsensus.store.shared.process.spawn import is_installed

LISTEN_SECONDS = 5.0
"""How long a worker waits for a peer's message. Peers reconnect at least every two seconds."""

_REASONS = {
    Problem.UNINSTALLED: "its installation was deleted",
    Problem.CANNOT_LISTEN: "it cannot listen for its peers, but a worker can",
    Problem.UNREACHED: "its address leads to another network, such as another container's",
}

_log = logging.getLogger("clusterconsensus.store")


class Search:
    """The member's side: it finds its problems, and asks the workers that may not have them."""

    def __init__(self, config: MemberConfig, candidate: Candidate, roster: Roster) -> None:
        self._config = config
        self._candidate = candidate
        """Starts and runs the member in this process."""
        self._roster = roster
        """The worker processes that are connected to this one."""
        self._messages_received = 0
        """How many messages the member had received from its peers at the latest check."""
        self._is_installed = True
        """Whether the installation that this process runs from existed at the latest check."""
        self._is_unreached = False
        """Whether no peer's message arrives here, while a worker is in another network."""

    def check(self) -> None:
        """Ask the workers to replace the member's process if it has become unfit to run the member.

        The process has inherited its installed files and its network from the worker that started
        it. A deploy may delete those files, or move the member's address to another network.
        """
        was_installed = self._is_installed
        self._is_installed = is_installed()
        if was_installed and not self._is_installed:
            _log.warning(
                "the installation of the shared member in process %d was deleted; the member "
                "restarts as soon as a worker has another",
                os.getpid(),
            )
        workers = self._roster.workers
        # If no peer is heard, the member's address may lead to another network, such as a new
        # container's. That is worth testing only if a worker is in another network.
        has_other_network = not all(map(self._roster.is_in_same_network, workers.values()))
        self._is_unreached = has_other_network and self._are_peers_silent()
        for writer, worker in workers.items():
            problem = self._problem_for(worker)  # None unless this worker might do better
            # Skip a worker that has not read the earlier messages, because it is suspended.
            if problem and not writer.transport.get_write_buffer_size():
                tell(writer, messages.Wanted(problem))  # it responds with an offer if it can help

    def on_offer(self, hello: Hello) -> None:
        """Make way for a worker, unless the problem has passed."""
        self._roster.offered.set()
        if (problem := self._problem_for(hello)) and self._roster.make_way(hello):
            _log.warning("the shared member restarts, because %s", _REASONS[problem])

    def _problem_for(self, hello: Hello) -> Problem | None:
        """Return the problem of this process that a worker may not have, if there is one."""
        if isinstance(self._candidate.start_error, TransportError):
            return Problem.CANNOT_LISTEN  # a worker in this network may see other certificates
        if self._roster.is_in_same_network(hello):
            return None if self._is_installed else Problem.UNINSTALLED
        return Problem.UNREACHED if self._is_unreached else None

    def _are_peers_silent(self) -> bool:
        """Return whether the running member has peers, but no message since the last call."""
        if self._candidate.store is None:  # the member is not running
            return False
        status = self._candidate.store.participant.status()
        received_before = self._messages_received
        self._messages_received = status.transport["messages_received"]
        has_peers = max(len(self._config.members), len(status.members)) > 1
        return has_peers and self._messages_received == received_before


class _Arrival(asyncio.Event):
    """A transport's ``Receiver`` that is set by the first message."""

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        self.set()

    def disconnected(self, member: Member) -> None:
        pass


async def answer(problem: Problem, config: MemberConfig, writer: asyncio.StreamWriter) -> None:
    """A worker's side: offer to start the member, if it would not have the problem here."""
    if is_installed() and await _listen(problem, config):
        tell(writer, messages.Offer())


async def _listen(problem: Problem, config: MemberConfig) -> bool:
    """Return whether this worker can listen at the member's address.

    For the problem ``UNREACHED``, where the peers' messages do not reach the running member, such a
    message must also arrive here.
    """
    with contextlib.suppress(TransportError, TimeoutError):
        transport = config.make_transport()
        arrival = _Arrival()  # an event that the first message sets
        own = Member(config.member, config.members[config.member])
        try:
            await transport.attach(config.cluster, own, arrival)
            if problem is Problem.UNREACHED:
                await asyncio.wait_for(arrival.wait(), LISTEN_SECONDS)
        finally:
            await transport.detach(config.cluster)
        return True
    return False
