"""etcd's Cluster service: who belongs to the cluster, and changing that as a participant does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import Code, EtcdError, invalid
from clusterconsensus.etcd.schema import messages


def _address(urls: Any) -> str:
    """The one address in the URLs of a peer."""
    if len(urls) != 1:
        raise invalid("a member has one peer URL here")
    return str(urls[0]).partition("://")[2].rstrip("/") or str(urls[0])


class ClusterService:
    """MemberList, MemberRemove, MemberUpdate, MemberPromote; MemberAdd names another way."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    async def list(self, request: Any) -> Any:
        return messages.MemberListResponse(
            header=self._node.header(0), members=self._node.members()
        )

    async def add(self, request: Any) -> Any:
        # etcd adds members without a name, which these cannot be.
        raise EtcdError(
            Code.UNIMPLEMENTED,
            "a member is added by its name: clusterconsensus member add NAME HOST:PORT",
        )

    async def remove(self, request: Any) -> Any:
        name = self._node.name_of(request.ID)
        await self._do(lambda: self._node.store.participant.remove_participant(name))
        return messages.MemberRemoveResponse(
            header=self._node.header(0), members=self._node.members()
        )

    async def update(self, request: Any) -> Any:
        name, address = self._node.name_of(request.ID), _address(request.peerURLs)
        await self._do(lambda: self._node.store.participant.move_participant(name, address))
        return messages.MemberUpdateResponse(
            header=self._node.header(0), members=self._node.members()
        )

    async def promote(self, request: Any) -> Any:
        name = self._node.name_of(request.ID)
        await self._do(lambda: self._node.store.participant.promote_participant(name))
        return messages.MemberPromoteResponse(
            header=self._node.header(0), members=self._node.members()
        )

    async def _do(self, call: Callable[[], Awaitable[None]]) -> None:
        await self._node.in_time(call)
        self._node.forget_status()
