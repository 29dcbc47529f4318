"""The admin listener: health probes, access control and the cluster-wide event stream."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import trustme
from starlette.applications import Starlette
from starlette.routing import Mount

from clusterconsensus import SettingsError, StoragePoisonedError, TransportError
from clusterconsensus.admin import Admin, probes
from clusterconsensus.admin.listener import PAGE
from clusterconsensus.client import Client
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.tls import Tls, names_in
from tests.admin.helpers import get
from tests.participant.helpers import (
    FAST,
    Cluster,
    FaultyFiles,
    Ports,
    cluster,
    error_of,
    run,
)
from tests.transport.http.helpers import listening

HERE = "127.0.0.1:0"


@asynccontextmanager
async def watching(address: str | None, **options: Any) -> AsyncIterator[AsyncIterator[Any]]:
    """Yield a stream's events as pairs of name and data."""
    scheme = "https" if options else "http"

    async def events() -> AsyncIterator[tuple[str, Any]]:
        while event := await response.content.readuntil(b"\n\n", max_size=2**22):
            name, data = event.decode().strip().split("\n")
            yield name.removeprefix("event: "), json.loads(data.removeprefix("data: "))

    async with (
        aiohttp.ClientSession() as session,
        session.get(f"{scheme}://{address}/watch", **options) as response,
    ):
        assert response.status == 200, await response.text()
        yield events()


# -- probes


def test_member_without_master_passes_livez_but_fails_readyz(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, settings=FAST) as held:
            a = held.make("a")
            async with Admin(a, address=HERE, probe_address=HERE) as admin, a:
                where = admin.address
                blank = "shop/a: it belongs to no cluster yet\n"
                assert await get(where, "readyz") == (503, blank)
                assert await get(where, "livez") == (200, "ok\n")
                await a.init_master()
                assert await get(where, "readyz") == (200, "ok\n")
                await held.start("b")
                await a.add_participant(held.member("b"))
                held.cuts.isolate("a", "b")
                status, why = await get(where, "readyz")
                assert (status, why[:8]) == (503, "shop/a: ")
                assert await get(where, "livez") == (200, "ok\n"), "a new start would not help"
                held.cuts.heal()

    run(main())


def test_concurrent_readiness_probes_share_one_ping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held, Admin(held["a"], address=HERE) as admin:
            ask, asked = held["a"].ping_master, []

            async def ping(timeout: float | None = None) -> float:
                asked.append(timeout)
                return await ask(timeout)

            monkeypatch.setattr(held["a"], "ping_master", ping)
            probing = [get(admin.address, "readyz") for _ in range(50)]
            began = asyncio.get_running_loop().time()
            assert set(await asyncio.gather(*probing)) == {(200, "ok\n")}
            took = asyncio.get_running_loop().time() - began
            assert len(asked) <= 2 + took / probes.TOGETHER_SECONDS

    run(main())


def test_livez_passes_before_start_and_fails_after_disk_failure(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            disk = FaultyFiles()
            a = held.make("a", files=disk)
            async with Admin(a, address=HERE) as admin:
                assert await get(admin.address, "livez") == (200, "ok\n")
                assert (await get(admin.address, "readyz"))[0] == 503
                await a.start()
                await a.init_master()
                disk.failing = True
                await error_of(a.submit("x"))
                assert isinstance(await error_of(a.wait_closed()), StoragePoisonedError)
                status, why = await get(admin.address, "livez")
                assert status == 503
                assert why.startswith("shop/a: it has stopped: ")

    run(main())


# -- reading


def test_listener_serves_page_status_and_metrics(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held, Admin(held["a"], address=HERE) as admin:
            for path in PAGE:
                async with (
                    aiohttp.ClientSession() as session,
                    session.get(f"http://{admin.address}/{path}") as response,
                ):
                    assert response.status == 200
                    assert "default-src 'none'" in response.headers["Content-Security-Policy"]
            _, reported = await get(admin.address, "status")
            (status,) = json.loads(reported)
            assert (status["cluster"], status["role"], status["findings"]) == ("shop", "master", [])
            _, reported = await get(admin.address, "metrics")
            assert 'clusterconsensus_server_is_leader{cluster="shop",member="a"} 1.0' in reported
            accept = {"Accept": "application/openmetrics-text; version=1.0.0"}
            assert (await get(admin.address, "metrics", headers=accept))[1].endswith("# EOF\n")
            assert (await get(admin.address, "watch?cluster=other"))[0] == 422
            async with Client(str(admin.address), "shop") as client:
                assert await client.submit(["x", 2]) == 2

    run(main())


def test_admin_app_can_be_mounted_in_a_starlette_app(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held, Admin(held["a"]) as admin:
            assert admin.address is None
            app = Starlette(routes=[Mount("/consensus", admin.app)])
            async with listening(app) as listener:
                assert await get(listener.address, "consensus/readyz") == (200, "ok\n")
                status, page = await get(listener.address, "consensus/")
                assert (status, 'src="page.js"' in page) == (200, True)
                async with watching(f"{listener.address}/consensus") as events:
                    assert (await anext(events))[0] == "history"

    run(main())


# -- the stream


async def admins_of(
    held: Cluster, ports: Ports, stack: AsyncExitStack, **options: Any
) -> dict[str, Admin]:
    """An admin listener for each running member; each knows the others."""
    addresses = {name: ports.take() for name in held.running}
    found = {}
    for name, address in addresses.items():
        admin = Admin(held[name], address=address, others=addresses, **options)
        found[name] = await stack.enter_async_context(admin)
    return found


@pytest.mark.slow
def test_event_stream_of_one_listener_covers_all_members(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "abc") as held, AsyncExitStack() as stack:
            ports = Ports()
            stack.callback(ports.close)
            admins = await admins_of(held, ports, stack)
            async with watching(admins["a"].address) as events:
                states: dict[str, Any] = {}
                while len(states) < 3:
                    name, data = await anext(events)
                    if name == "state":
                        states[data["member"]] = data
                assert {data["status"]["member"]["id"] for data in states.values()} == set("abc")
                await held["a"].transfer_master("b")
                notices: set[tuple[str, str]] = set()
                while not notices >= {("b", "BecameMaster"), ("c", "MasterChanged")}:
                    name, data = await anext(events)
                    if name == "notice":
                        notices.add((data["member"], data["notice"]["event"]))
                await admins["b"].__aexit__(None, None, None)
                while name != "silent":
                    name, data = await anext(events)
                assert data["member"] == "b"
                assert str(admins["b"].address) in data["reason"]

    run(main())


def test_event_stream_begins_with_history(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held, Admin(held["a"], address=HERE) as admin:
            for _ in range(3):  # frequent snapshots get one notice
                await held["a"].submit(["x", 1])
                await held["a"].snapshot()
            async with watching(admin.address) as events:
                async for name, data in events:
                    if name == "state" and data["row"] is not None:
                        break
            async with watching(admin.address) as events:
                name, data = await anext(events)
            assert name == "history"
            assert [notice["event"] for notice in data["notices"]] == ["SnapshotTaken"]
            assert data["rows"]
            row = dict(zip(data["fields"], data["rows"][-1], strict=True))
            assert (row["master"], row["committed"]) == ("a", held["a"].status().commit_sequence)

    run(main())


def test_close_does_not_wait_for_open_event_streams(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held, AsyncExitStack() as stack:
            async with Admin(held["a"], address=HERE) as admin:
                events = await stack.enter_async_context(watching(admin.address))
                await anext(events)
            assert [name async for name, _ in events][-1:] != ["silent"], "it ends in order"

    run(main())


# -- who may


@pytest.mark.essential
def test_plain_text_listener_is_limited_to_loopback_by_default(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            a = held["a"]
            with pytest.raises(TransportError, match="not a loopback address"):
                Admin(a, address="0.0.0.0:7200")
            Admin(a, address="0.0.0.0:7200", plain_text=True)
            with pytest.raises(SettingsError, match="at most one per cluster"):
                Admin(a, held.make("b"))
            async with Admin(a, address=HERE) as admin:
                port = parse_address(str(admin.address))[1]
                for host, expected in (("localhost", 200), ("[::1]", 200), ("evil.example", 403)):
                    headers = {"Host": f"{host}:{port}"}
                    assert (await get(admin.address, "status", headers=headers))[0] == expected
                elsewhere = {"Sec-Fetch-Site": "cross-site"}
                assert (await get(admin.address, "snapshot", headers=elsewhere))[0] == 403

    run(main())


@pytest.mark.slow
def test_client_certificate_determines_accessible_routes(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")

    def tls(name: str, *names: str) -> Tls:
        issued = authority.issue_cert(*(f"{each}.clusterconsensus.internal" for each in names))
        issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / name)
        return Tls(certificate=tmp_path / name, key=tmp_path / name, authority=tmp_path / "ca.pem")

    async def main() -> None:
        async with cluster(tmp_path, "ab") as held, AsyncExitStack() as stack:
            ports = Ports()
            stack.callback(ports.close)
            member = tls("members.pem", "a.member", "b.member")
            admins = await admins_of(held, ports, stack, tls=member)
            stranger = tls("stranger.pem", "submit.client").client_context()
            other = tls("other.pem", "b.member").client_context()
            reader = tls("reader.pem", "read.client").client_context()
            for context in (stranger, reader, other):
                context.check_hostname = False
            async with aiohttp.ClientSession() as session:
                where = f"https://{admins['a'].address}"
                for path, expected in (("status", 403), ("", 403), ("watch", 403), ("livez", 200)):
                    async with session.get(f"{where}/{path}", ssl=stranger) as response:
                        assert response.status == expected, path
                for path, expected in (
                    ("metrics", 403),
                    ("snapshot", 403),
                    ("watch", 200),
                    ("livez", 200),
                    ("readyz", 200),
                ):
                    async with session.get(f"{where}/{path}", ssl=other) as response:
                        assert response.status == expected, path
                for context, text in (
                    (stranger, "permission"),
                    (other, "permission"),
                    (reader, "not a store"),
                ):
                    async with session.get(f"{where}/store/locks", ssl=context) as response:
                        assert text in await response.text()
                async with session.get(f"{where}/snapshot", ssl=reader) as response:
                    assert response.status == 403
            async with watching(admins["a"].address, ssl=reader) as events:
                async for name, data in events:
                    if (name, data["member"]) == ("state", "b"):
                        break
            tls("members.pem", "read.client")  # a mistake
            host, port = parse_address(str(admins["a"].address))
            _, writer = await asyncio.open_connection(host, port, ssl=reader)
            shown = names_in(writer.get_extra_info("peercert"))
            writer.close()
            await writer.wait_closed()
            assert "a.member.clusterconsensus.internal" in shown

    run(main())
