"""Every call that is answered, once for gRPC and JSON: its names, its messages, who may make it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from clusterconsensus.calls import Permission
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.cluster import ClusterService
from clusterconsensus.etcd.concurrency import Elections, Locks
from clusterconsensus.etcd.kv import KV
from clusterconsensus.etcd.leases import Leases
from clusterconsensus.etcd.maintenance import Maintenance, authenticate
from clusterconsensus.etcd.schema import messages
from clusterconsensus.etcd.watch import Watches


class Method(msgspec.Struct, frozen=True):
    """One call.

    Attributes:
        grpc: Its path over gRPC.
        json: Its paths over HTTP, behind ``/v3``.
        request, response: Its messages.
        answer: Takes a request and gives the response; iterators of them where they are streams.
        permission: What a certificate must allow.
        takes_stream, gives_stream: Whether requests and responses are streams.
    """

    grpc: str
    json: tuple[str, ...]
    request: type[Any]
    response: type[Any]
    answer: Callable[[Any], Any]
    permission: Permission
    takes_stream: bool = False
    gives_stream: bool = False


READ, SUBMIT, ADMIN = Permission.READ, Permission.SUBMIT, Permission.ADMIN


def methods(node: Backend) -> list[Method]:
    """All calls that a member answers."""
    kv, leases, members = KV(node), Leases(node), ClusterService(node)
    maintenance, locks, elections = Maintenance(node), Locks(node), Elections(node)
    unary: list[tuple[str, str, str, str, Callable[[Any], Any], Permission]] = [
        ("KV", "Range", "Range", "/kv/range", kv.range, READ),
        ("KV", "Put", "Put", "/kv/put", kv.put, SUBMIT),
        ("KV", "DeleteRange", "DeleteRange", "/kv/deleterange", kv.delete_range, SUBMIT),
        ("KV", "Txn", "Txn", "/kv/txn", kv.txn, SUBMIT),
        ("KV", "Compact", "Compaction", "/kv/compaction", kv.compact, SUBMIT),
        ("Lease", "LeaseGrant", "LeaseGrant", "/lease/grant", leases.grant, SUBMIT),
        (
            "Lease",
            "LeaseRevoke",
            "LeaseRevoke",
            "/lease/revoke /kv/lease/revoke",
            leases.revoke,
            SUBMIT,
        ),
        (
            "Lease",
            "LeaseTimeToLive",
            "LeaseTimeToLive",
            "/lease/timetolive /kv/lease/timetolive",
            leases.time_to_live,
            READ,
        ),
        (
            "Lease",
            "LeaseLeases",
            "LeaseLeases",
            "/lease/leases /kv/lease/leases",
            leases.leases,
            READ,
        ),
        ("Cluster", "MemberList", "MemberList", "/cluster/member/list", members.list, READ),
        ("Cluster", "MemberAdd", "MemberAdd", "/cluster/member/add", members.add, ADMIN),
        (
            "Cluster",
            "MemberRemove",
            "MemberRemove",
            "/cluster/member/remove",
            members.remove,
            ADMIN,
        ),
        (
            "Cluster",
            "MemberUpdate",
            "MemberUpdate",
            "/cluster/member/update",
            members.update,
            ADMIN,
        ),
        (
            "Cluster",
            "MemberPromote",
            "MemberPromote",
            "/cluster/member/promote",
            members.promote,
            ADMIN,
        ),
        ("Maintenance", "Status", "Status", "/maintenance/status", maintenance.status, READ),
        ("Maintenance", "Alarm", "Alarm", "/maintenance/alarm", maintenance.alarm, READ),
        (
            "Maintenance",
            "Defragment",
            "Defragment",
            "/maintenance/defragment",
            maintenance.defragment,
            ADMIN,
        ),
        ("Maintenance", "HashKV", "HashKV", "/maintenance/hash", maintenance.hash_kv, READ),
        (
            "Maintenance",
            "MoveLeader",
            "MoveLeader",
            "/maintenance/transfer-leadership",
            maintenance.move_leader,
            ADMIN,
        ),
        ("Auth", "Authenticate", "Authenticate", "/auth/authenticate", authenticate, READ),
        ("v3lockpb.Lock", "Lock", "Lock", "/lock/lock", locks.lock, SUBMIT),
        ("v3lockpb.Lock", "Unlock", "Unlock", "/lock/unlock", locks.unlock, SUBMIT),
        (
            "v3electionpb.Election",
            "Campaign",
            "Campaign",
            "/election/campaign",
            elections.campaign,
            SUBMIT,
        ),
        (
            "v3electionpb.Election",
            "Proclaim",
            "Proclaim",
            "/election/proclaim",
            elections.proclaim,
            SUBMIT,
        ),
        ("v3electionpb.Election", "Leader", "Leader", "/election/leader", elections.leader, READ),
        ("v3electionpb.Election", "Resign", "Resign", "/election/resign", elections.resign, SUBMIT),
    ]
    found = [
        Method(
            f"/{service if '.' in service else f'etcdserverpb.{service}'}/{name}",
            tuple(paths.split()),
            getattr(messages, f"{stem}Request"),
            getattr(messages, f"{stem}Response"),
            answer,
            permission,
        )
        for service, name, stem, paths, answer, permission in unary
    ]
    return [
        *found,
        Method(
            "/etcdserverpb.Watch/Watch",
            ("/watch",),
            messages.WatchRequest,
            messages.WatchResponse,
            Watches(node).watch,
            READ,
            takes_stream=True,
            gives_stream=True,
        ),
        Method(
            "/etcdserverpb.Lease/LeaseKeepAlive",
            ("/lease/keepalive",),
            messages.LeaseKeepAliveRequest,
            messages.LeaseKeepAliveResponse,
            leases.keep_alive,
            SUBMIT,
            takes_stream=True,
            gives_stream=True,
        ),
        Method(
            "/v3electionpb.Election/Observe",
            ("/election/observe",),
            messages.LeaderRequest,
            messages.LeaderResponse,
            elections.observe,
            READ,
            gives_stream=True,
        ),
    ]
