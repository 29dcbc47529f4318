"""Access control on the etcd port: web pages, certificates, common names and TLS versions."""

import ssl

import aiohttp
import grpc
import pytest

from clusterconsensus.etcd.schema import messages
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.etcd.helpers import caller, ours
from tests.participant.helpers import run
from tests.support.patience import until
from tests.transport.certificates import names_of, write

KEY = {"key": "YQ=="}


def test_requests_of_web_pages_are_refused(tmp_path):
    async def main():
        async with ours(tmp_path, advertise="http://Proxy.example:2379") as here:
            for headers, status in (
                ({"Origin": "http://page.example"}, 403),
                ({"Host": "page.example"}, 403),
                ({"Host": "proxy.example:2379"}, 200),
            ):
                assert await here.store.get("a") is None
                assert (await here.post("/kv/put", '{"key": "YQ=="}', headers))[0] == status
            assert (await here.get("/v3/kv/put"))[0] == 405

    run(main())


async def request(here, client, path, body=None, version=ssl.TLSVersion.TLSv1_3):
    context = ssl.create_default_context(cafile=client.authority)
    context.load_cert_chain(client.certificate, client.key)
    context.check_hostname, context.maximum_version = False, version
    method, url = "GET" if body is None else "POST", f"https://{here.address}{path}"
    async with here.session.request(method, url, json=body, ssl=context) as response:
        return response.status, await response.text()


NEEDS = [
    ("/v3/kv/range", KEY, {"read"}),
    ("/v3/kv/put", KEY, {"submit"}),
    ("/v3/kv/put", {**KEY, "prev_kv": True}, {"read", "submit"}),
    ("/v3/kv/deleterange", {**KEY, "prev_kv": True}, {"read", "submit"}),
    ("/v3/kv/txn", {"success": [{"request_range": KEY}]}, {"read"}),
    ("/v3/kv/txn", {"failure": [{"request_put": KEY}, {"request_range": KEY}]}, {"read", "submit"}),
    ("/v3/maintenance/snapshot", {}, {"admin"}),
    ("/metrics", None, {"read"}),
    ("/health", None, set()),
]


@pytest.mark.slow
def test_permissions_follow_from_the_request_and_the_certificate(tmp_path):
    allow = {"patroni": {"read", "submit"}, "backup": {"admin"}}
    by_dns_name = {CLIENT_NAME.format(permission=each): {each} for each in ("read", "submit")}

    async def main():
        tls = write(tmp_path / "tls", ["localhost", *names_of("a")])
        async with ours(tmp_path, tls=tls, allow=allow) as here:
            for name, granted in {**allow, **by_dns_name, "other": set()}.items():
                client = write(tmp_path / name, [name, "patroni"])  # the first is the common name
                for path, body, needed in NEEDS:
                    status, content = await request(here, client, path, body)
                    assert status == (200 if needed <= granted else 403), (name, path, body)
                    grant = f"{name}={'+'.join(sorted(needed | granted))}"
                    assert status == 200 or f"--etcd-allow {grant} (" in content
                pem = client.pem()
                keys = grpc.ssl_channel_credentials(pem.authority, pem.key, pem.certificate)
                target = [("grpc.ssl_target_name_override", "localhost")]
                async with grpc.aio.secure_channel(here.address, keys, target) as channel:
                    code = await caller(channel, "KV/Txn")(messages.TxnRequest()).code()
                assert code.name == ("OK" if "read" in granted else "PERMISSION_DENIED")
            untrusted = write(tmp_path / "untrusted", ["patroni"], signed_by="another")
            with pytest.raises(aiohttp.ClientError):
                await request(here, untrusted, "/health")

    run(main())


def test_loopback_port_with_tls_serves_any_host_name(tmp_path):
    async def main():
        client = write(tmp_path / "client", [CLIENT_NAME.format(permission="read")])
        async with ours(tmp_path, tls=write(tmp_path / "tls", names_of("a"))) as here:
            here.session.headers["Host"] = "tunnel.example"
            assert (await request(here, client, "/v3/kv/range", KEY))[0] == 200

    run(main())


@pytest.mark.slow
def test_tls12_needs_the_option_which_the_log_names(tmp_path, caplog):
    async def main():
        tls, old = write(tmp_path / "tls", names_of("a")), ssl.TLSVersion.TLSv1_2
        async with ours(tmp_path / "lenient", tls=tls, allow_tls12=True) as here:
            assert (await request(here, tls, "/version", version=old))[0] == 200
        async with ours(tmp_path / "strict", tls=tls) as here:
            with pytest.raises(aiohttp.ClientError):
                await request(here, tls, "/version", version=old)
            await until(lambda: "--etcd-allow-tls12" in caplog.text)

    run(main())
