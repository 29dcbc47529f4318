"""etcd's Lease service.

Unlike in etcd a renewal is in the log, and succeeds only if the lease lived when it was applied: a
master that was frozen or cut off renews nothing.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.operations import GrantLease, LeaseResult, RenewLease, RevokeLease
from clusterconsensus.store.state import StoreState
from clusterconsensus.store.validation import MAX_TTL_SECONDS

SHORTEST_SECONDS = 2
"""As in etcd a lease outlives an election."""


class Leases:
    """LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    async def grant(self, request: Any) -> Any:
        if request.TTL > MAX_TTL_SECONDS:
            raise EtcdError(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
        ttl = max(request.TTL, SHORTEST_SECONDS)
        id = request.ID or 1 + self._node.store.chance.randrange(2**63 - 1)
        result = await self._node.change(GrantLease(id, ttl))
        return messages.LeaseGrantResponse(
            header=self._node.header(result.revision), ID=id, TTL=ttl
        )

    async def revoke(self, request: Any) -> Any:
        result = await self._node.change(RevokeLease(request.ID))
        return messages.LeaseRevokeResponse(header=self._node.header(result.revision))

    async def keep_alive(self, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        async for request in requests:
            result = await self._node.change(RenewLease(request.ID))
            assert isinstance(result, LeaseResult)
            # Without a TTL where the lease is gone: clients take any TTL for a living lease.
            yield messages.LeaseKeepAliveResponse(
                header=self._node.header(result.revision), ID=request.ID, TTL=result.ttl
            )

    async def time_to_live(self, request: Any) -> Any:
        def look(state: StoreState) -> tuple[int, list[bytes]] | None:
            lease = state.leases.get(request.ID)
            return None if lease is None else (lease.ttl, sorted(lease.keys))

        found = await self._node.look(look)
        header = self._node.header()
        if found is None:
            return messages.LeaseTimeToLiveResponse(header=header, ID=request.ID, TTL=-1)
        ttl, keys = found
        return messages.LeaseTimeToLiveResponse(
            header=header,
            ID=request.ID,
            TTL=int(self._node.store.lease_seconds_left(request.ID)),
            grantedTTL=ttl,
            keys=keys if request.keys else (),
        )

    async def leases(self, request: Any) -> Any:
        found = await self._node.look(lambda state: list(state.leases))
        return messages.LeaseLeasesResponse(
            header=self._node.header(), leases=[messages.LeaseStatus(ID=id) for id in found]
        )
