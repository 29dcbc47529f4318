"""etcd's Lease service.

Unlike in etcd, a renewal goes through the log and succeeds only if the lease is alive when it is
applied. A frozen or partitioned master therefore renews nothing.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.budget import Budget
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.responses import ITEM_BYTES, Response, with_list
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.limits import MAX_TTL_SECONDS
from clusterconsensus.store.model.operations import GrantLease, LeaseResult, RenewLease, RevokeLease
from clusterconsensus.util.fallible import FallibleTask

MIN_TTL_SECONDS = 2
"""As in etcd, every lease is long enough to outlive an election."""

MAX_RENEWALS = 512
"""Renewals in flight on one stream. Concurrent renewals share a log write."""

RENEWALS_BYTES = 256 * 1024 * 1024
"""Memory for the renewals of all streams, until their responses are sent."""
RENEWAL_BYTES = 4096


class Leases:
    """The handlers of LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive and LeaseLeases."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._budget = Budget(RENEWALS_BYTES, "the pending lease renewals")

    async def grant(self, request: messages.LeaseGrantRequest) -> Response:
        if request.TTL > MAX_TTL_SECONDS:
            raise EtcdError(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
        ttl = max(request.TTL, MIN_TTL_SECONDS)
        id = request.ID or 1 + secrets.randbelow(2**63 - 1)
        result = await self._backend.change(GrantLease(id, ttl))
        return messages.LeaseGrantResponse(
            header=self._backend.header(result.revision), ID=id, TTL=ttl
        )

    async def revoke(self, request: messages.LeaseRevokeRequest) -> Response:
        result = await self._backend.change(RevokeLease(request.ID))
        return messages.LeaseRevokeResponse(header=self._backend.header(result.revision))

    async def keep_alive(
        self, requests: AsyncIterator[messages.LeaseKeepAliveRequest]
    ) -> AsyncIterator[Response]:
        """Renew leases concurrently, and respond in the order of the requests."""
        renewals: asyncio.Queue[asyncio.Future[Response] | None] = asyncio.Queue()
        slots = asyncio.Semaphore(MAX_RENEWALS)
        budget = self._budget.share(RENEWALS_BYTES)

        async def start_renewals() -> None:
            try:
                async for request in requests:
                    await slots.acquire()
                    budget.take(RENEWAL_BYTES)
                    renewals.put_nowait(
                        FallibleTask(self._renew(request.ID), (EtcdError, ConsensusError))
                    )
            finally:
                renewals.put_nowait(None)

        reader = FallibleTask(start_renewals(), (EtcdError, ConsensusError))
        try:
            while (renewal := await renewals.get()) is not None:
                yield await renewal
                slots.release()
                budget.release(RENEWAL_BYTES)
            await reader
        finally:
            budget.release(budget.used)
            queued = [renewals.get_nowait() for _ in range(renewals.qsize())]
            tasks: list[asyncio.Future[Any]] = [reader, *(t for t in queued if t is not None)]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _renew(self, id: int) -> Response:
        result = await self._backend.change(RenewLease(id))
        assert isinstance(result, LeaseResult)
        # The TTL of an expired lease is 0 and thus omitted: clients take any TTL as success.
        return messages.LeaseKeepAliveResponse(
            header=self._backend.header(result.revision), ID=id, TTL=result.ttl
        )

    async def time_to_live(self, request: messages.LeaseTimeToLiveRequest) -> Response:
        lease = await self._backend.look(lambda state: state.leases.get(request.ID))
        head = messages.LeaseTimeToLiveResponse(
            header=self._backend.header(), ID=request.ID, TTL=-1
        )
        if lease is None:
            return head
        head.TTL = int(self._backend.store.lease_seconds_left(request.ID))
        head.grantedTTL = lease.ttl
        return with_list(
            head,
            "keys",
            list(lease.keys) if request.keys else [],
            lambda key: ITEM_BYTES + len(key),
            lambda field, keys: field.extend(keys),
        )

    async def leases(self, request: messages.LeaseLeasesRequest) -> Response:
        ids = await self._backend.look(lambda state: list(state.leases))
        return with_list(
            messages.LeaseLeasesResponse(header=self._backend.header()),
            "leases",
            ids,
            lambda _: ITEM_BYTES,
            lambda field, run: field.extend(messages.LeaseStatus(ID=id) for id in run),
        )
