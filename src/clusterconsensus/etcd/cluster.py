"""etcd's Cluster service: the member list and membership changes."""

from typing import Any

from clusterconsensus.etcd.backend import Backend, number_of
from clusterconsensus.etcd.errors import Code, EtcdError, invalid
from clusterconsensus.etcd.responses import Response
from clusterconsensus.etcd.schema import messages


class ClusterService:
    """The handlers of MemberList, MemberAdd, MemberRemove, MemberUpdate and MemberPromote."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._participant = backend.store.participant

    def _listing(self) -> dict[str, Any]:
        """Return the fields that all responses share, from this member's view of the cluster."""
        members = [
            messages.Member(
                ID=number_of(seat.incarnation),
                name=seat.id,
                peerURLs=[f"http://{seat.address}"],
                clientURLs=self._backend.state.addresses.get(seat.id, ()),
                isLearner=not seat.is_voter,
            )
            for seat in self._backend.status(fresh=True).members
        ]
        return {"header": self._backend.header(0), "members": members}

    async def list(self, request: messages.MemberListRequest) -> Response:
        if request.linearizable:
            await self._backend.catch_up()
        return messages.MemberListResponse(**self._listing())

    async def add(self, request: messages.MemberAddRequest) -> Response:
        raise EtcdError(
            Code.UNIMPLEMENTED,
            "MemberAdd is not supported because it carries no member name; "
            "use: clusterconsensus member add NAME HOST:PORT",
        )

    async def remove(self, request: messages.MemberRemoveRequest) -> Response:
        name = self._backend.name_of(request.ID)
        await self._backend.in_time(lambda: self._participant.remove_participant(name))
        return messages.MemberRemoveResponse(**self._listing())

    async def update(self, request: messages.MemberUpdateRequest) -> Response:
        name = self._backend.name_of(request.ID)
        if len(request.peerURLs) != 1:
            raise invalid(f"a member must have exactly one peer URL, got {len(request.peerURLs)}")
        address = request.peerURLs[0].rpartition("://")[2].rstrip("/")
        await self._backend.in_time(lambda: self._participant.move_participant(name, address))
        return messages.MemberUpdateResponse(**self._listing())

    async def promote(self, request: messages.MemberPromoteRequest) -> Response:
        name = self._backend.name_of(request.ID)
        await self._backend.in_time(lambda: self._participant.promote_participant(name))
        return messages.MemberPromoteResponse(**self._listing())
