"""The table of all calls, shared by gRPC and JSON: paths, request type, handler and permissions."""

from collections.abc import Callable
from typing import Any, NamedTuple

from google.protobuf.message import Message

from clusterconsensus.calls import Permission
from clusterconsensus.etcd import translate
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.cluster import ClusterService
from clusterconsensus.etcd.concurrency import Elections, Locks
from clusterconsensus.etcd.kv import KV
from clusterconsensus.etcd.leases import Leases
from clusterconsensus.etcd.maintenance import Maintenance
from clusterconsensus.etcd.monitoring import check_health, watch_health
from clusterconsensus.etcd.schema import messages
from clusterconsensus.etcd.watch import Watches
from clusterconsensus.store.model.operations import Compact, Operation
from clusterconsensus.store.model.permissions import required_permissions

Permissions = frozenset[Permission] | Callable[[Any], frozenset[Permission]]

ANY_CLIENT = frozenset[Permission]()
READ = frozenset({Permission.READ})
SUBMIT = frozenset({Permission.SUBMIT})
ADMIN = frozenset({Permission.ADMIN})
READ_AND_SUBMIT = READ | SUBMIT


class Method(NamedTuple):
    """One call.

    Attributes:
        grpc: Its gRPC path.
        json: Its HTTP paths, after ``/v3``.
        request: The type of its requests.
        handler: Takes the request and returns the response; for a stream, an iterator of them.
        permissions: What a client needs, or a function that derives it from the request. The
            function returns a subset of ``READ_AND_SUBMIT``.
        takes_stream, gives_stream: Whether the requests, and the responses, are a stream.
        is_short: Whether it finishes without waiting for another client.
    """

    grpc: str
    json: tuple[str, ...]
    request: type[Message]
    handler: Callable[[Any], Any]
    permissions: Permissions
    takes_stream: bool
    gives_stream: bool
    is_short: bool


_REQUESTS: dict[str, type[Message]] = {
    "KV/Compact": messages.CompactionRequest,
    "Election/Observe": messages.LeaderRequest,
    "Health/Check": messages.HealthCheckRequest,
    "Health/Watch": messages.HealthCheckRequest,
}
"""Request types that are not named after their call."""
_PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb", "Health": "grpc.health.v1"}
_TAKE_STREAMS = {"Watch/Watch", "Lease/LeaseKeepAlive"}
_GIVE_STREAMS = {*_TAKE_STREAMS, "Election/Observe", "Maintenance/Snapshot", "Health/Watch"}
_LONG = {*_GIVE_STREAMS, "Lock/Lock", "Election/Campaign"}


def _method(call: str, paths: str, handler: Callable[[Any], Any], needs: Permissions) -> Method:
    service, name = call.split("/")
    return Method(
        f"/{_PACKAGES.get(service, 'etcdserverpb')}.{call}",
        tuple(paths.split()),
        _REQUESTS.get(call) or getattr(messages, f"{name}Request"),
        handler,
        needs,
        call in _TAKE_STREAMS,
        call in _GIVE_STREAMS,
        call not in _LONG,
    )


def _derived(operation_of: Callable[[Any], Operation]) -> Permissions:
    return lambda request: required_permissions(operation_of(request))


def methods(backend: Backend, progress_seconds: float) -> list[Method]:
    """Return all calls that a member serves."""
    kv, leases, members = KV(backend), Leases(backend), ClusterService(backend)
    node, locks, elections = Maintenance(backend), Locks(backend), Elections(backend)
    table: list[tuple[str, str, Callable[[Any], Any], Permissions]] = [
        ("KV/Range", "/kv/range", kv.range, READ),
        ("KV/Put", "/kv/put", kv.put, _derived(translate.put_of)),
        ("KV/DeleteRange", "/kv/deleterange", kv.delete_range, _derived(translate.delete_of)),
        ("KV/Txn", "/kv/txn", kv.txn, _derived(translate.transaction_of)),
        ("KV/Compact", "/kv/compaction", kv.compact, required_permissions(Compact(0))),
        ("Watch/Watch", "/watch", Watches(backend, progress_seconds).watch, READ),
        ("Lease/LeaseGrant", "/lease/grant", leases.grant, SUBMIT),
        ("Lease/LeaseRevoke", "/lease/revoke /kv/lease/revoke", leases.revoke, SUBMIT),
        ("Lease/LeaseKeepAlive", "/lease/keepalive", leases.keep_alive, SUBMIT),
        (
            "Lease/LeaseTimeToLive",
            "/lease/timetolive /kv/lease/timetolive",
            leases.time_to_live,
            READ,
        ),
        ("Lease/LeaseLeases", "/lease/leases /kv/lease/leases", leases.leases, READ),
        ("Cluster/MemberList", "/cluster/member/list", members.list, READ),
        ("Cluster/MemberAdd", "/cluster/member/add", members.add, ADMIN),
        ("Cluster/MemberRemove", "/cluster/member/remove", members.remove, ADMIN),
        ("Cluster/MemberUpdate", "/cluster/member/update", members.update, ADMIN),
        ("Cluster/MemberPromote", "/cluster/member/promote", members.promote, ADMIN),
        ("Maintenance/Status", "/maintenance/status", node.status, READ),
        ("Maintenance/Alarm", "/maintenance/alarm", node.alarm, READ),
        ("Maintenance/Defragment", "/maintenance/defragment", node.defragment, ADMIN),
        ("Maintenance/Hash", "", node.hash, READ),  # over JSON, HashKV includes its response
        ("Maintenance/HashKV", "/maintenance/hash /maintenance/hashkv", node.hash_kv, READ),
        ("Maintenance/Snapshot", "/maintenance/snapshot", node.snapshot, ADMIN),
        ("Maintenance/MoveLeader", "/maintenance/transfer-leadership", node.move_leader, ADMIN),
        ("Auth/AuthStatus", "/auth/status", node.auth_status, ANY_CLIENT),
        ("Auth/Authenticate", "/auth/authenticate", node.authenticate, ANY_CLIENT),
        ("Lock/Lock", "/lock/lock", locks.lock, SUBMIT),
        ("Lock/Unlock", "/lock/unlock", locks.unlock, SUBMIT),
        ("Election/Campaign", "/election/campaign", elections.campaign, SUBMIT),
        ("Election/Proclaim", "/election/proclaim", elections.proclaim, SUBMIT),
        ("Election/Leader", "/election/leader", elections.leader, READ),
        ("Election/Observe", "/election/observe", elections.observe, READ),
        ("Election/Resign", "/election/resign", elections.resign, SUBMIT),
        ("Health/Check", "", check_health, ANY_CLIENT),
        ("Health/Watch", "", watch_health, ANY_CLIENT),
    ]
    return [_method(*row) for row in table]
