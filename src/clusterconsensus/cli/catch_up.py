"""Waiting for a member to catch up, with a display of its progress."""

import asyncio
from contextlib import aclosing, suppress

import msgspec

from clusterconsensus import calls
from clusterconsensus.cli.cluster_view import ClusterView
from clusterconsensus.cli.progress import Progress, progress
from clusterconsensus.client import Client
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import ConsensusError, MembershipPendingError, OutcomeUnknownError
from clusterconsensus.runtime.status import TransferProgress

STALL_SECONDS = 10.0
"""The timeout of one attempt if the user has given none."""
CONNECT_SECONDS = 1.0
"""The delay before each connection to the event stream. Most changes complete sooner."""


class CatchUpWatch:
    """The progress of one member, according to the cluster's event stream."""

    def __init__(self, member_id: str, display: Progress) -> None:
        self._id = member_id
        self._display = display
        self._position = 0
        self.text = ""
        """The latest description of the progress; empty if none is known."""
        self.has_advanced = False
        """Whether the member has made progress since the caller reset this."""

    async def run(self, admin: AdminClient) -> None:
        """Follow the event stream until cancelled. Its failure must not fail the change."""
        while True:
            await asyncio.sleep(CONNECT_SECONDS)
            view = ClusterView()
            with suppress(ConsensusError):
                async with aclosing(admin.watch()) as events:
                    async for event, data in events:
                        view.take(event, data)
                        self.take(view)

    def take(self, view: ClusterView) -> None:
        """Show the progress that the master reports, or else the member itself."""
        seats = view.known["members"] if view.known else ()
        if not any(seat["id"] == self._id and seat["promoting"] for seat in seats):
            return  # any progress is that of the member which is to be replaced
        master, member = view.master or {}, view.members.get(self._id)
        own = (member and member.status) or {}
        if found := (own.get("transfers", {}) | master.get("transfers", {})).get(self._id):
            transfer = msgspec.convert(found, TransferProgress)
            self.has_advanced |= transfer.seconds_left is not None
            done, total = transfer.done_bytes, transfer.total_bytes
            self.text = f"{self._id} is receiving a snapshot: {transfer}"
        elif done := master.get("followers", {}).get(self._id):
            self.has_advanced |= done != self._position
            self._position, total = done, master["last_sequence"]
            self.text = f"{self._id} is {total - done:,} log entries behind"
        else:
            return
        self._display.show(done / max(total, 1), self.text)


async def call_with_progress(
    admin: AdminClient,
    client: Client,
    call: calls.Add | calls.Replace | calls.Promote,
    *,
    is_patient: bool,
    quiet: bool,
) -> None:
    """Make a membership change that completes when a member has caught up.

    Arguments:
        is_patient: Repeat the change, which is idempotent, after each timeout in which the member
            has made progress.
        quiet: Show no progress.

    Raises:
        MembershipPendingError: the change timed out. The message includes the known progress.
        ConsensusError: as ``Client.call``.
    """
    with progress(1.0, quiet=quiet) as display:
        watch = CatchUpWatch(call.id, display)
        watching = asyncio.create_task(watch.run(admin))
        try:
            while True:
                watch.has_advanced = False
                try:
                    await client.call(call)
                    return
                except (MembershipPendingError, OutcomeUnknownError) as error:
                    if not watch.text:
                        raise
                    if not (is_patient and watch.has_advanced):
                        raise MembershipPendingError(f"{error}. {watch.text}") from error
        finally:
            watching.cancel()
            await asyncio.wait({watching})
