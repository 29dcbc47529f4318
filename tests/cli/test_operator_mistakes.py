"""Mistakes that an operator of etcd is likely to make get a message that names the remedy."""

import asyncio
import gzip
import socket
import ssl
import struct

import aiohttp
import pytest

from clusterconsensus.cli import main
from clusterconsensus.transport.asgi.listener import Listener
from tests.etcd.helpers import ours
from tests.participant.helpers import run
from tests.support.patience import until
from tests.system.cluster_lifecycle.served import Served, command
from tests.transport.certificates import names_of, write
from tests.transport.http.helpers import listening


def serve(directory, *more):
    return ["serve", "--name=a", "--members=a=127.0.0.1:1", f"--directory={directory}", *more]


def add_etcd_data(directory):
    (directory / "member/snap").mkdir(parents=True)
    (directory / "member/snap/db").touch()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--client=127.0.0.1:2 --etcd=127.0.0.1:2", "--client and --etcd both use 127.0.0.1:2"),
        ("--client=127.0.0.1:1", "--members and --client both use"),
        ("--set=election-timeout=1000", "did you mean election_timeout_seconds?"),
    ],
)
def test_serve_names_the_wrong_option(options, message, tmp_path, capsys):
    assert main(serve(tmp_path, *options.split())) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_serve_does_not_bootstrap_on_etcd_data(tmp_path):
    add_etcd_data(tmp_path)
    result = command(*serve(tmp_path, "--client=127.0.0.1:0"))
    assert (result.returncode, "make-mirror" in result.stderr) == (2, True)
    assert [each.name for each in tmp_path.iterdir()] == ["member"]


@pytest.mark.slow
def test_existing_member_restarts_beside_etcd_data_and_logs_its_ports(tmp_path, capfd):
    with Served(tmp_path, "a", options={"a": {"etcd": "127.0.0.1:0"}}) as served:
        assert served.command("kv", "put", "color", "red").returncode == 0
        served.stop("a")
        add_etcd_data(tmp_path / "a")
        served.start("a")
        assert served.command("kv", "get", "color").stdout == "red"
    log = capfd.readouterr().err
    assert "etcd address 127.0.0.1:" in log
    assert "application startup" not in log


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (bytes(16) + (0xED0CDAED).to_bytes(4, "little") + bytes(100), "etcd's format"),
        (gzip.compress(b"backup", mtime=0), "decompress it"),
        (bytes(100), "wrong magic number"),
    ],
    ids=["etcd", "gzip", "other"],
)
def test_foreign_backup_is_identified(content, message, tmp_path, capsys):
    (tmp_path / "backup").write_bytes(content)
    assert main(["snapshot", "inspect", str(tmp_path / "backup")]) == 1
    assert message in capsys.readouterr().err


def test_command_sent_to_the_etcd_port_names_the_client_port(tmp_path, capsys):
    async def scenario():
        async with ours(tmp_path) as here:
            assert await asyncio.to_thread(main, ["status", "--address", here.address]) == 3

    run(scenario())
    assert "use the address of --client" in capsys.readouterr().err


def test_missing_client_certificate_is_logged_with_the_port(tmp_path, caplog):
    async def scenario():
        tls = write(tmp_path / "tls", names_of("a"))
        context = ssl.create_default_context(cafile=tls.authority)
        context.check_hostname = False
        async with ours(tmp_path / "store", tls=tls) as here:
            with pytest.raises(aiohttp.ClientError):
                await here.session.get(f"https://{here.address}/version", ssl=context)
            line = f"{here.address}: the TLS handshake failed: the peer sent no certificate"
            await until(lambda: line in caplog.text)

    run(scenario())


@pytest.mark.parametrize("resets", [False, True])
def test_port_check_of_a_tls_listener_is_not_logged(resets, tmp_path, caplog, monkeypatch):
    async def app(scope, receive, send):
        raise AssertionError("a port check sends no request")

    async def noted(*arguments, handshake=Listener._handshake):
        steps.append("began")
        await handshake(*arguments)
        steps.append("ended")

    async def scenario():
        tls = write(tmp_path / "tls", names_of("a"))
        async with listening(app, tls=tls, lifespan=False) as held:
            host, port = held.address.split(":")
            with socket.create_connection((host, int(port))) as check:
                if resets:
                    check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                await until(lambda: steps)
            await until(lambda: "ended" in steps)

    steps = []
    monkeypatch.setattr(Listener, "_handshake", noted)
    run(scenario())
    assert not caplog.messages


@pytest.mark.slow
def test_serve_logs_its_clean_stop_but_no_start_of_an_application(tmp_path, capfd):
    with Served(tmp_path, "a"):
        pass
    log = capfd.readouterr().err
    assert "a: stopped cleanly" in log
    assert "Application startup" not in log
