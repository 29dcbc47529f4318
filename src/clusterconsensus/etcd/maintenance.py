"""etcd's Maintenance service, as far as it makes sense here, and Auth, which is not enabled."""

from __future__ import annotations

from typing import Any
from zlib import crc32

import msgspec

from clusterconsensus.etcd.backend import Backend, number_of
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.operations import KeyValue

VERSION = "3.4.0"
"""Clients choose by this number which calls they make, and take it apart at its dots."""

BATCH = 1000


class Maintenance:
    """Status, Alarm, Defragment, HashKV, MoveLeader."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    async def status(self, request: Any) -> Any:
        status = self._node.status()
        leader = 0
        for seat in status.members:
            if status.master is not None and seat.id == status.master.id:
                leader = number_of(seat.incarnation)
        size = self._node.state.space.history_bytes + 300 * len(self._node.state.space.keys)
        return messages.StatusResponse(
            header=self._node.header(),
            version=VERSION,
            dbSize=size,
            dbSizeInUse=size,
            leader=leader,
            raftIndex=status.commit_sequence,
            raftTerm=self._node.header().raft_term,
            raftAppliedIndex=status.applied_sequence,
            errors=[] if status.master is not None else ["etcdserver: no leader"],
        )

    async def alarm(self, request: Any) -> Any:
        alarms = []
        if self._node.status().disk_full and request.action == 0:
            alarms.append(messages.AlarmMember(memberID=self._node.header().member_id, alarm=1))
        return messages.AlarmResponse(header=self._node.header(), alarms=alarms)

    async def defragment(self, request: Any) -> Any:
        return messages.DefragmentResponse(header=self._node.header())

    async def hash_kv(self, request: Any) -> Any:
        """A checksum of all keys of a revision: equal on members that agree."""
        space = self._node.state.space
        if request.revision and request.revision != space.revision:
            raise EtcdError(
                Code.UNIMPLEMENTED, "a checksum is made of the present revision only; leave it out"
            )
        encode = msgspec.msgpack.Encoder().encode
        found, batch = 0, list[KeyValue]()
        for kv in space.keys.copy().values():
            batch.append(kv)
            if len(batch) == BATCH:
                found = crc32(encode(batch), found)
                batch.clear()
        found = crc32(encode(batch), found)
        return messages.HashKVResponse(
            header=self._node.header(), hash=found, compact_revision=space.compacted
        )

    async def move_leader(self, request: Any) -> Any:
        try:
            name = self._node.name_of(request.targetID)
        except EtcdError as error:
            raise EtcdError(
                Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee"
            ) from error
        await self._node.in_time(lambda: self._node.store.participant.transfer_master(name))
        return messages.MoveLeaderResponse(header=self._node.header())


async def authenticate(request: Any) -> Any:
    """Auth/Authenticate: certificates tell who may do what."""
    raise EtcdError(Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
