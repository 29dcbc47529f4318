"""The HTTP endpoints for external clients."""

import asyncio
import json
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest

from clusterconsensus import calls, errors
from clusterconsensus.calls import Permission
from clusterconsensus.errors import ConsensusError, NoMasterError, OverloadedError
from clusterconsensus.store.model.errors import CompactedError
from clusterconsensus.transport.asgi import listener
from clusterconsensus.transport.asgi.client_api import ClientApi
from clusterconsensus.transport.paths import ENDPOINTS
from tests.transport.helpers import run
from tests.transport.http.helpers import Scripted, served

FIELDS: dict[str, dict[str, Any]] = {
    "submit": {"changes": [["apple", -1]]},
    "session": {"client": "till-7"},
    "endsession": {"session": 2**53 - 1},
    "addmember": {"id": "d", "address": "10.0.0.4:7001"},
    "rmmember": {"id": "d"},
    "replace": {"id": "d", "address": "10.0.0.5:7001"},
    "move": {"id": "d", "address": "10.0.0.5:7001"},
    "promote": {"id": "d"},
    "demote": {"id": "d"},
    "priority": {"id": "d", "priority": 3},
}


async def ask(
    address: str, verb: str, body: Any = None, *, cluster: str = "shop", **options: Any
) -> tuple[int, Any, Any]:
    """Status, headers and decoded body of one request."""
    method = options.pop("method", "POST")
    async with (
        aiohttp.ClientSession() as http,
        http.request(
            method, f"http://{address}/_clusterc/{cluster}/{verb}", json=body, **options
        ) as response,
    ):
        return response.status, response.headers, json.loads(await response.read())


def test_every_call_type_has_an_endpoint() -> None:
    assert set(ENDPOINTS.values()) == set(calls.Call.__args__)


def test_each_endpoint_builds_its_call_from_json_fields() -> None:
    async def main() -> None:
        handler = Scripted(*range(len(ENDPOINTS)))
        async with served(handler) as address:
            for place, (verb, kind) in enumerate(ENDPOINTS.items()):
                fields = FIELDS.get(verb, {})
                status, headers, answer = await ask(address, verb, fields)
                assert (status, answer) == (200, place)
                assert headers["Content-Type"] == "application/json"
                assert handler.asked[-1] == kind(**fields)

    run(main())


def test_headers_can_set_session_request_number_and_timeout() -> None:
    async def main() -> None:
        handler = Scripted([calls.Result(value=4)], None)
        async with served(handler) as address:
            headers = {
                "Clusterconsensus-Session": "12",
                "Clusterconsensus-Request": "3",
                "Clusterconsensus-Acked-Below": "2",
                "Clusterconsensus-Timeout": "2.5",
            }
            _, _, answer = await ask(address, "submit", {"changes": [1]}, headers=headers)
            assert answer == [{"value": 4}]
            call = calls.Submit(
                changes=[1], session=12, number=3, acked_below=2, timeout_seconds=2.5
            )
            assert handler.asked == [call]
            await ask(address, "ping", headers=headers)
            assert handler.asked[-1] == calls.Ping(timeout_seconds=2.5)
            status, _, said = await ask(
                address, "ping", headers={"Clusterconsensus-Timeout": "soon"}
            )
            assert status == 400
            assert "'soon'" in said["detail"]

    run(main())


def test_get_is_allowed_only_for_status() -> None:
    async def main() -> None:
        async with served(Scripted({"role": "master"})) as address:
            _, _, answer = await ask(address, "status", method="GET")
            assert answer == {"role": "master"}
            status, _, said = await ask(address, "elect", method="GET")
            assert status == 400
            assert "'elect' must be requested by POST" in said["detail"]

    run(main())


@pytest.mark.parametrize(
    ("verb", "body", "reason"),
    [
        pytest.param(
            "submitt", b"{}", "'submitt' is not an endpoint; use one of submit, ", id="verb"
        ),
        pytest.param("submit", b"{", "truncated", id="no JSON"),
        pytest.param("submit", b"[1]", "Expected `object`", id="no object"),
        pytest.param("submit", b"{}", "`changes`", id="missing"),
        pytest.param("rmmember", b'{"id": "d", "forse": true}', "`forse`", id="misspelled"),
        pytest.param("submit", b'{"changes": ' + b"[" * 100_000, "submit", id="nested"),
        pytest.param("read", b'{"question": "\xff"}', "read", id="no text"),
        pytest.param("submit", b" " * 300_000, "more than 200000 bytes", id="large"),
    ],
)
def test_invalid_request_is_rejected_with_reason(verb: str, body: bytes, reason: str) -> None:
    async def main() -> None:
        handler = Scripted()
        async with served(handler, limit=200_000) as address:
            url = f"http://{address}/_clusterc/shop/{verb}"
            async with aiohttp.ClientSession() as http, http.post(url, data=body) as response:
                assert response.status == (413 if "more than" in reason else 400)
                assert reason in (await response.json())["detail"]
        assert not handler.asked

    run(main())


def test_unknown_cluster_returns_404_with_retry_after() -> None:
    async def main() -> None:
        async with served(Scripted()) as address:
            status, headers, said = await ask(address, "status", cluster="bank")
            assert (status, headers["Retry-After"]) == (404, "1")
            assert said["detail"] == (
                "the cluster 'bank' is not served here; check its name, or start its member"
            )

    run(main())


@pytest.mark.parametrize(
    ("error", "status", "retry"),
    [
        (NoMasterError("nobody leads"), 503, True),
        (OverloadedError("too much"), 429, True),
        (errors.RemovedError("gone"), 410, False),
        (errors.InvalidChangeError("too large"), 422, False),
        (errors.MembershipError("no such member"), 409, False),
        (errors.MembershipPendingError("not yet"), 504, True),
        (errors.OutcomeUnknownError("who knows"), 504, True),
        (errors.DamagedError("a flipped bit"), 500, False),
        (CompactedError("revision 1 is compacted"), 422, False),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else "",
)
def test_errors_map_to_http_status_code_and_outcome(
    error: ConsensusError, status: int, retry: bool
) -> None:
    async def main() -> None:
        async with served(Scripted(error)) as address:
            found, headers, said = await ask(address, "ping")
            assert found == status
            assert ("Retry-After" in headers) is retry
            assert said["code"] == error.code
            assert said["outcome"] == error.outcome

    run(main())


def test_cross_origin_request_is_forbidden() -> None:
    async def main() -> None:
        handler = Scripted()
        async with served(handler) as address:
            headers = {"Origin": "http://evil.example", "Content-Type": "text/plain"}
            url = f"http://{address}/_clusterc/shop/rmmember"
            async with (
                aiohttp.ClientSession() as http,
                http.post(url, data=b'{"id": "a"}', headers=headers) as response,
            ):
                assert response.status == 403
        assert not handler.asked

    run(main())


def test_stopping_listener_during_request_logs_no_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "GRACE_SECONDS", 0.1)

    async def main() -> None:
        began = asyncio.Event()

        async def endless(call: calls.Call) -> object:
            began.set()
            return await asyncio.Event().wait()

        async with served(Scripted(endless)) as address:
            asking = asyncio.ensure_future(ask(address, "ping"))
            await began.wait()
        assert isinstance((await asyncio.gather(asking, return_exceptions=True))[0], Exception)

    run(main())
    assert not caplog.records


@pytest.mark.parametrize(("endpoint", "outcome"), [("submit", "unknown"), ("ping", "not applied")])
def test_change_that_a_stopping_server_cancels_has_an_unknown_outcome(
    endpoint: str, outcome: str
) -> None:
    async def cancelled(call: calls.Call) -> object:
        serving.cancel()  # as uvicorn does after its grace period
        return await asyncio.Event().wait()

    async def main() -> None:
        nonlocal serving
        api = ClientApi({"shop": Scripted(cancelled)}.get)
        path = f"/_clusterc/shop/{endpoint}"
        scope = {"type": "http", "method": "POST", "path": path, "headers": []}
        request = {"type": "http.request", "body": json.dumps(FIELDS.get(endpoint, {})).encode()}
        serving = asyncio.create_task(api(scope, AsyncMock(return_value=request), send))
        await serving

    async def send(message: Any) -> None:
        sent.append(message)

    serving: Any = None
    sent: list[Any] = []
    run(main())
    error = json.loads(sent[-1]["body"])
    assert (error["detail"], error["outcome"]) == ("the listener is closed", outcome)


def test_client_disconnect_during_request_does_not_affect_next_request() -> None:
    async def main() -> None:
        began, go = asyncio.Event(), asyncio.Event()

        async def slow(call: calls.Call) -> object:
            began.set()
            await go.wait()
            return 1

        async with served(Scripted(slow, 2)) as address:
            asking = asyncio.ensure_future(ask(address, "ping"))
            await began.wait()
            asking.cancel()
            await asyncio.wait([asking])
            go.set()
            assert (await ask(address, "ping"))[2] == 2

    run(main())


def test_call_without_required_permission_is_denied() -> None:
    with pytest.raises(errors.DeniedError, match="'admin'; the caller has read, submit"):
        calls.demand(calls.Elect, frozenset({Permission.READ, Permission.SUBMIT}))
    calls.demand(calls.Ping(), frozenset({Permission.READ}))
