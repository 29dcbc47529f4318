"""The exact HTTP responses of the JSON gateway, in memory and virtual time."""

import asyncio
import json
from base64 import b64decode
from unittest.mock import AsyncMock

from clusterconsensus.etcd import dispatch, gateway, responses
from clusterconsensus.etcd.access import Identity
from clusterconsensus.etcd.errors import NO_LEADER, Code
from clusterconsensus.etcd.monitoring import Monitoring
from clusterconsensus.store.model.operations import Put, SetQuota
from tests.etcd.direct import Port
from tests.store.client.rig import simulate

ALL = frozenset({"read", "submit", "admin"})
KEY = {"key": "aw=="}  # k
NEEDS = {
    "": "auth/status auth/authenticate",
    "read": "kv/range watch lease/timetolive kv/lease/timetolive lease/leases kv/lease/leases "
    "cluster/member/list maintenance/status maintenance/alarm maintenance/hash "
    "maintenance/hashkv election/leader election/observe kv/txn",
    "submit": "kv/put kv/deleterange lease/grant lease/revoke kv/lease/revoke lease/keepalive "
    "lock/lock lock/unlock election/campaign election/proclaim election/resign",
    "admin": "cluster/member/add cluster/member/remove cluster/member/update "
    "cluster/member/promote maintenance/defragment maintenance/transfer-leadership",
}


class Exchange:
    """The gateway's response to one request. It checks the order of the events."""

    def __init__(self):
        self.status, self.headers, self.chunks, self.is_complete = None, {}, [], False
        self.input = asyncio.Queue()

    async def send(self, event):
        assert not self.is_complete
        assert (event["type"] == "http.response.start") == (self.status is None)
        if self.status is None:
            self.status, self.headers = event["status"], dict(event["headers"])
        else:
            self.chunks.append(event["body"])
            self.is_complete = not event.get("more_body")

    @property
    def documents(self):
        assert self.headers[b"content-type"] == b"application/json"
        return [json.loads(line) for line in b"".join(self.chunks).splitlines()]


class Client:
    def __init__(self, store, hosts=None, **handlers):
        port = Port(store)
        methods = [
            method._replace(handler=handlers.get(name, method.handler))
            for name, method in port.methods.items()
        ]
        self.dispatcher = dispatch.Dispatcher(port.backend, methods)
        self.app = gateway.Gateway(methods, Monitoring(port.backend).app, hosts)

    async def __call__(self, path, *documents, method="POST", headers=(), permissions=ALL):
        """Send a request in two chunks, and return once the gateway has nothing left to do."""
        exchange, body = Exchange(), "".join(map(json.dumps, documents)).encode()
        for part, more in [(body[:3], True), (body[3:], False)]:
            exchange.input.put_nowait({"type": "http.request", "body": part, "more_body": more})
        path, _, query = path.partition("?")
        scope = {"type": "http", "path": path, "method": method, "headers": list(headers)}
        scope["query_string"] = query.encode()
        scope["state"] = {"peer": dispatch.Peer(self.dispatcher, Identity("app", permissions))}
        exchange.task = asyncio.create_task(self.app(scope, exchange.input.get, exchange.send))
        if (await asyncio.wait([exchange.task], timeout=0.1))[0]:
            exchange.task.result()
            assert exchange.is_complete
        return exchange


def test_each_path_needs_exactly_its_permission():
    async def main(rig):
        client = Client(*await rig.cluster("a"))
        deadline = [(b"grpc-timeout", b"50m")]
        for needed, paths in NEEDS.items():
            for path in paths.split():
                allowed = await client(f"/v3/{path}", KEY, permissions={needed}, headers=deadline)
                assert allowed.documents is not None
                assert allowed.status != 403, path
                denied = await client(f"/v3beta/{path}/", KEY, permissions=ALL - {needed})
                assert (denied.status == 403) == bool(needed), path
        for path in ("kv/compaction", "maintenance/snapshot"):
            assert (await client(f"/v3/{path}", permissions={"read"})).status == 403
        denied = await client("/v3/kv/put", KEY | {"prev_kv": True}, permissions={"submit"})
        assert "lacks read;" in denied.documents[0]["message"]
        assert "--etcd-allow app=read+submit " in denied.documents[0]["message"]
        assert (await client("/metrics", method="GET", permissions={"submit"})).status == 403

    simulate(main)


def test_refused_request_gets_its_status_code_and_reason(monkeypatch, caplog):
    monkeypatch.setattr(dispatch, "BACKLOG_BYTES_PER_CONNECTION", 100)
    cases = [
        ("kv/put", [], {}, 400, Code.INVALID_ARGUMENT, "key is not provided"),
        ("kv/put", [KEY, KEY], {}, 400, Code.INVALID_ARGUMENT, "limit of 1"),
        ("kv/put", [KEY], {"method": "GET"}, 405, Code.UNIMPLEMENTED, "must be POST"),
        ("kv/put", [{"key": "A" * 100}], {}, 429, Code.RESOURCE_EXHAUSTED, "100 bytes"),
        ("kv/put", [KEY], {"headers": [(b"host", b"other")]}, 403, 7, "host 'other'"),
        ("kv/range", [KEY], {}, 500, Code.UNKNOWN, "internal error"),
    ]

    async def main(rig):
        [store] = await rig.cluster("a")
        client = Client(store, {"proxy"}, Range=AsyncMock(side_effect=ZeroDivisionError))
        for path, documents, options, status, code, text in cases:
            response = await client(f"/v3/{path}", *documents, **options)
            [error] = response.documents
            assert (response.status, error["code"]) == (status, code)
            assert text in error["error"] == error["message"]
            assert int(response.headers[b"content-length"]) == len(response.chunks[0])
        assert (await store.get("k"), client.dispatcher.backlog.used) == (None, 0)
        for host in (b"Proxy:80", b"localhost"):
            assert (await client("/v3/kv/put", KEY, headers=[(b"host", host)])).status == 200

    simulate(main)
    assert "ZeroDivisionError" in caplog.text


def test_large_response_is_sliced_but_a_stream_has_one_document_in_each_chunk():
    value, keys = bytes(responses.SLICE_BYTES), KEY | {"range_end": "AA=="}

    async def main(rig):
        [store] = await rig.cluster("a")
        client = Client(store)
        watch = await client("/v3/watch", {"create_request": keys})
        await store.transaction([], [Put(key, value) for key in "kl"])
        found = await client("/v3/kv/range", keys)
        assert [b64decode(kv["value"]) for kv in found.documents[0]["kvs"]] == [value] * 2
        assert max(map(len, found.chunks)) < 2 * len(value)
        created, changed = (json.loads(chunk)["result"] for chunk in watch.chunks)
        assert (found.status, watch.status, created["created"]) == (200, 200, True)
        assert [each["kv"] for each in changed["events"]] == found.documents[0]["kvs"]
        watch.input.put_nowait({"type": "http.disconnect"})
        deleted = await client("/v3/kv/deleterange", keys | {"prev_kv": True})
        assert deleted.documents[0]["prev_kvs"] == found.documents[0]["kvs"]
        port = client.dispatcher
        assert (watch.task.done(), port.running, len(store.state.watches)) == (True, {}, 0)
        assert port.backlog.used == port.encoding.used == port.results.used == 0

    simulate(main)


def test_stream_takes_several_documents_and_ends_after_their_responses():
    async def main(rig):
        client = Client(*await rig.cluster("a"))
        renewed = await client("/v3/lease/keepalive", {"ID": 1}, {"ID": 2})
        results = [each["result"] for each in renewed.documents]
        assert [(each["ID"], each["header"]["revision"]) for each in results] == [
            ("1", "1"),
            ("2", "1"),
        ]
        assert renewed.is_complete
        for path in ("/v3/lease/keepalive", "/v3/watch"):
            assert (await client(path, "no object")).status == 400

    simulate(main)


def test_only_a_stream_that_requires_a_leader_ends_without_one():
    request, leader = {"create_request": KEY}, [(b"grpc-metadata-hasleader", b"true")]
    error = {"grpc_code": 14, "code": 14, "http_code": 503, "message": NO_LEADER}
    error["http_status"] = "Service Unavailable"

    async def main(rig):
        client = Client((await rig.cluster("ab"))[0])
        strict, plain = [await client("/v3/watch", request, headers=each) for each in (leader, [])]
        await rig.stop("b")
        await strict.task
        assert (strict.status, strict.documents[1:]) == (200, [{"error": error}])
        late = await client("/v3/watch", request, headers=leader)
        assert (late.status, late.documents) == (503, [{"error": error}])
        [status] = (await client("/v3/maintenance/status", headers=leader)).documents
        assert (status["errors"], status.get("leader")) == ([NO_LEADER], None)
        assert not plain.is_complete
        await client.dispatcher.stop()
        await plain.task
        assert "server stopped" in plain.documents[-1]["error"]["message"]

    simulate(main)


def test_health_names_its_reason():
    async def main(rig):
        async def health(query=""):
            response = await client(f"/health?{query}", method="GET")
            return response.status, *response.documents[0].values()

        [store] = await rig.cluster("a")
        client = Client(store)
        await store.put("key", "value")
        assert await health() == (200, "true", "")
        await store.change(SetQuota(1))
        assert await health() == (503, "false", "ALARM NOSPACE")
        assert await health("exclude=NOSPACE") == (200, "true", "")

    simulate(main)
