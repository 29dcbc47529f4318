"""etcd's Maintenance service, and the two Auth calls that report that Auth is not enabled."""

import asyncio
import math
import os
from collections.abc import AsyncIterator
from hashlib import sha256
from zlib import crc32

import msgspec

from clusterconsensus.etcd.backend import Backend, number_of
from clusterconsensus.etcd.errors import NO_LEADER, Code, EtcdError, invalid
from clusterconsensus.etcd.responses import SLICE_BYTES, Response, split
from clusterconsensus.etcd.schema import messages
from clusterconsensus.etcd.translate import key_value_size
from clusterconsensus.storage.snapshot_format import etcdctl_padding
from clusterconsensus.store.model.limits import Cost
from clusterconsensus.store.model.operations import Range

VERSION = "3.5.13"
"""Clients choose their calls by this version, and parse each part as a number. It is the first
release of 3.5 whose watch progress Kubernetes trusts."""

CLUSTER_VERSION = "3.5.0"

HASH_BATCH = 1000
"""The hash covers MessagePack arrays of this many keys. It must be equal in all versions."""

_encode = msgspec.msgpack.Encoder().encode


class Maintenance:
    """The handlers of the Maintenance and Auth services."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def status(self, request: messages.StatusRequest) -> Response:
        backend = self._backend
        status, header = backend.status(fresh=True), backend.header()
        seats = {seat.id: seat for seat in status.members}
        leader = None if status.master is None else seats.get(status.master.id)
        errors = [NO_LEADER] if status.master is None else []
        if backend.is_out_of_space():
            errors.append(f"memberID:{header.member_id} alarm:NOSPACE ")
        return messages.StatusResponse(
            header=header,
            version=VERSION,
            dbSize=backend.state.size_bytes + backend.state.space.history_bytes,
            dbSizeInUse=backend.state.size_bytes,
            leader=0 if leader is None else number_of(leader.incarnation),
            raftIndex=status.commit_sequence,
            raftTerm=header.raft_term,
            raftAppliedIndex=status.applied_sequence,
            errors=errors,
            isLearner=status.member.id in seats and not seats[status.member.id].is_voter,
        )

    async def alarm(self, request: messages.AlarmRequest) -> Response:
        """List alarms. NOSPACE follows the free space, so it cannot be switched by hand."""
        if request.action not in request.AlarmAction.values():
            raise invalid(f"unknown alarm action {request.action}")
        if request.alarm not in messages.AlarmType.values():
            raise invalid(f"unknown alarm type {request.alarm}")
        if request.action == request.ACTIVATE:
            raise EtcdError(
                Code.UNIMPLEMENTED, "alarms cannot be raised by hand; NOSPACE follows the quota"
            )
        is_on = await self._backend.look(
            lambda _: self._backend.is_out_of_space(), serializable=True
        )
        response = messages.AlarmResponse(header=self._backend.header())
        if is_on and request.alarm != messages.CORRUPT:
            if request.action == request.DEACTIVATE:
                raise EtcdError(
                    Code.FAILED_PRECONDITION,
                    "NOSPACE clears automatically: delete keys, raise --quota or free disk space",
                )
            response.alarms.add(memberID=response.header.member_id, alarm=messages.NOSPACE)
        return response

    async def defragment(self, request: messages.DefragmentRequest) -> Response:
        """Succeed at once: the store has no file that could be fragmented."""
        return messages.DefragmentResponse(header=self._backend.header())

    async def hash(self, request: messages.HashRequest) -> Response:
        hashed = await self.hash_kv(messages.HashKVRequest())
        return messages.HashResponse(header=hashed.header, hash=hashed.hash)

    async def hash_kv(self, request: messages.HashKVRequest) -> messages.HashKVResponse:
        """Return a checksum of all keys at a revision. It is equal on members that agree."""
        query = Range(b"\0", b"\0", revision=max(0, request.revision))
        result = await self._backend.look(
            lambda state: state.space.range(query, Cost(math.inf, math.inf)), serializable=True
        )
        checksum, compacted = 0, self._backend.state.space.compacted
        for start in range(0, len(result.kvs) + 1, HASH_BATCH):
            batch = result.kvs[start : start + HASH_BATCH]
            array_header = _encode([None] * len(batch)).removesuffix(_encode(None) * len(batch))
            checksum = crc32(array_header, checksum)
            for run in split(batch, key_value_size, SLICE_BYTES):
                checksum = crc32(b"".join(map(_encode, run)), checksum)
                await self._backend.slicer.pace()
        return messages.HashKVResponse(
            header=self._backend.header(result.revision), hash=checksum, compact_revision=compacted
        )

    async def snapshot(self, request: messages.SnapshotRequest) -> AsyncIterator[Response]:
        """Stream a backup in this project's format, with the trailer that etcdctl requires."""
        await self._backend.catch_up()
        taken = await self._backend.store.participant.snapshot()
        digest = sha256()
        try:
            # Opened without an await, before newer snapshots can replace the file.
            with open(taken.path, "rb") as file:  # noqa: ASYNC230
                size = os.fstat(file.fileno()).st_size
                padding = etcdctl_padding(size)
                remaining = size + len(padding)
                while chunk := await asyncio.to_thread(file.read, SLICE_BYTES):
                    if len(chunk) + len(padding) == remaining:
                        chunk += padding
                    digest.update(chunk)
                    remaining -= len(chunk)
                    yield messages.SnapshotResponse(remaining_bytes=remaining, blob=chunk)
        except OSError as error:
            raise EtcdError(Code.UNAVAILABLE, f"reading the snapshot failed: {error}") from None
        yield messages.SnapshotResponse(blob=digest.digest())

    async def move_leader(self, request: messages.MoveLeaderRequest) -> Response:
        try:
            name = self._backend.name_of(request.targetID)
        except EtcdError:
            raise EtcdError(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee") from None
        await self._backend.in_time(lambda: self._backend.store.participant.transfer_master(name))
        return messages.MoveLeaderResponse(header=self._backend.header())

    async def auth_status(self, request: messages.AuthStatusRequest) -> Response:
        return messages.AuthStatusResponse(header=self._backend.header(), authRevision=1)

    async def authenticate(self, request: messages.AuthenticateRequest) -> Response:
        """Refuse passwords: certificates carry the permissions."""
        raise EtcdError(Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
