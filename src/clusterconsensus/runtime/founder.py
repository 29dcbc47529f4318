"""The creation of a cluster by ``init_master`` (I1)."""

import asyncio
import contextlib
from typing import BinaryIO

from clusterconsensus.consensus import events
from clusterconsensus.errors import (
    ConsensusError,
    DirectoryNotEmptyError,
    ParticipantClosedError,
    StateFailedError,
)
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.host import MemberComponents
from clusterconsensus.runtime.membership.bootstrap import listen_seconds, lost_disk_advice
from clusterconsensus.runtime.worker import call
from clusterconsensus.storage.identity import Directory
from clusterconsensus.util.fallible import FallibleTask


class Founder:
    """The creator of a cluster in one directory.

    The work runs in a task of its own, because a worker cannot be cancelled. A cancellation or a
    close aborts it at the next chunk of the state, unless the directory already has its cluster id.
    """

    def __init__(self, parts: MemberComponents, directory: Directory) -> None:
        self._parts = parts
        self._directory = directory
        self._task: asyncio.Future[None] | None = None
        self._is_aborted = False
        self._has_founded = False

    async def found(self, driver: Driver, source: BinaryIO | None) -> None:
        """Create a new cluster from a file, or else from the state as it is.

        Raises:
            DirectoryNotEmptyError: the directory already belongs to a cluster.
            InvalidChangeError: the state failed to install the file.
        """
        if self._is_aborted:
            await self._wait_for_task()  # a cancelled earlier call may still be working
        self._check_unused(driver)
        # If the directory already names this member as a founder, this call resumes an interrupted
        # creation. Otherwise the member may belong to a cluster, and just have lost its directory.
        if not self._directory.identity.founder:
            await self._look_for_a_cluster()
            self._check_unused(driver)  # again, because of the wait
        self._is_aborted = False
        driver.membership.is_joining = True  # keeps other clusters from adding this member
        # A worker cannot be cancelled, so the work has its own task, which polls ``_is_aborted``.
        task = self._task = FallibleTask(self._create(driver, source), ConsensusError)
        task.add_done_callback(lambda _: self._on_ended(driver, task))
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            self._is_aborted = True
            raise

    async def aclose(self) -> None:
        """Abort the work, and wait until it no longer uses the state or the directory."""
        self._is_aborted = True
        await self._wait_for_task()

    async def _wait_for_task(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])

    def _on_ended(self, driver: Driver, task: asyncio.Future[None]) -> None:
        self._task = None
        driver.membership.is_joining = False
        if not task.cancelled() and isinstance(error := task.exception(), StateFailedError):
            driver.fail(error)

    def _check_unused(self, driver: Driver) -> None:
        """Raise unless the member runs, and its directory neither has nor is getting a cluster."""
        if driver.error is not None:
            raise ParticipantClosedError("the participant is closed")
        identity = self._directory.identity
        path = self._directory.path
        has_log = self._parts.replica.local.log.last_seq
        # A founder with an empty log was interrupted while creating the cluster, and may try again.
        if has_log or (identity.cluster_id and not identity.founder):
            raise DirectoryNotEmptyError(
                f"directory {path} belongs to cluster {identity.cluster!r} "
                f"({identity.cluster_id}) already; it rejoins it by itself, without init_master"
            )
        if self._task is not None or self._has_founded:
            raise DirectoryNotEmptyError(f"a cluster is already being created in directory {path}")
        if driver.membership.is_joining:
            raise DirectoryNotEmptyError(f"directory {path} is being added to another cluster")

    def _raise_if_aborted(self) -> None:
        if self._is_aborted:
            raise ParticipantClosedError("the participant was closed before it created a cluster")

    async def _create(self, driver: Driver, source: BinaryIO | None) -> None:
        """Save the initial state and the cluster id, and then let the core bootstrap."""
        parts = self._parts
        if source is None:
            # Without a file, the cluster starts from a snapshot of this member's present state.
            await parts.initial.capture(self._raise_if_aborted)
        else:
            await parts.initial.replace(source, self._raise_if_aborted)
        self._raise_if_aborted()
        # An interrupted earlier attempt may have saved an id already.
        cluster_id = self._directory.identity.cluster_id or parts.environment.new_id()
        # Persist the id, and that this member is the founder.
        await call(parts.writer, lambda: self._directory.found(cluster_id))
        parts.envelopes.cluster_id = cluster_id
        driver.update_core(events.ClusterIdSaved(cluster_id))
        event_without_state = events.Bootstrap(
            parts.environment.wall_seconds(), parts.member.address, initial=None
        )
        # Add the initial state to the event. That does disk I/O, so it runs on the writer thread.
        event = await call(
            parts.writer,
            lambda: parts.initial.attach_to(event_without_state, parts.cluster, cluster_id),
        )
        self._has_founded = True
        driver.post(event)

    async def _look_for_a_cluster(self) -> None:
        """Listen briefly for an existing cluster that knows this member with another disk.

        Such a cluster redials the member regularly. If one does, the member has lost its directory,
        and must not create a second cluster.

        Raises:
            DirectoryNotEmptyError: such a cluster exists.
        """
        parts = self._parts
        # The validator of incoming messages notices such a cluster's message, and keeps its sender.
        message_arrived = parts.envelopes.sought
        if seconds := listen_seconds(parts):  # 0 on a loopback address
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await message_arrived.wait()
        if parts.envelopes.sought_by is not None:
            sender, cluster_id = parts.envelopes.sought_by
            advice = lost_disk_advice(parts.member, sender, cluster_id, parts.directory)
            raise DirectoryNotEmptyError(advice)
