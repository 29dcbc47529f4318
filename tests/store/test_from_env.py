"""``Store.from_env`` gives a member or a client, and ignores no variable."""

import asyncio
import contextlib
import os
import socket
from functools import partial
from unittest.mock import Mock
from urllib.request import ProxyHandler, build_opener

import pytest

from clusterconsensus import SettingsError, sync
from clusterconsensus.cli import main
from clusterconsensus.store import SharedStore, Store, StoreClient
from clusterconsensus.store.config import from_env
from clusterconsensus.store.config.options import PARSERS
from tests.participant.helpers import Ports
from tests.patience import PATIENCE
from tests.processes.served import Served

MEMBER = {"name": "a", "members": "a=127.0.0.1:1,b=127.0.0.1:2", "directory": "/nowhere"}
CLIENT = {"address": "127.0.0.1:3"}
TLS = {"certificate": "/c", "key": "/k", "authority": "/a"}
SAMPLES = {
    **dict.fromkeys(("listen", "client", "etcd", "probes"), "127.0.0.1:9"),
    **dict.fromkeys(("etcd_allow_tls12", "no_auto_compaction", "plain_text"), "true"),
    **{option: "7" for option in PARSERS if option.startswith(("history", "quota", "etcd_pro"))},
    **TLS,
    "name": "b",
    "members": "a=127.0.0.1:8",
    "others": "b=127.0.0.1:8",
    "directory": "/elsewhere",
    "cluster": "shop",
    "etcd_advertise": "http://h:1",
    "etcd_allow": "p=read",
    "loop": "asyncio",
    "set": "retry_seconds=7",
}


@pytest.fixture
def configure(monkeypatch):
    def configure(**variables):
        for name in [name for name in os.environ if name.startswith("CLUSTERCONSENSUS_")]:
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(f"CLUSTERCONSENSUS_{name.upper()}", str(value))

    return configure


@pytest.fixture
def ports():
    with contextlib.closing(Ports()) as ports:
        yield ports


@pytest.mark.parametrize("shared", ["process", False])
@pytest.mark.parametrize("base", [MEMBER, {"directory": "/nowhere"}, CLIENT], ids=len)
def test_every_variable_of_serve_has_an_effect_or_is_refused(base, shared, configure, monkeypatch):
    def arguments(**variables):
        configure(**variables)
        return from_env.create(dict, dict, shared)

    monkeypatch.setattr(from_env, "TcpTransport", lambda *given, **more: (given, more))
    for option in PARSERS:
        try:
            assert arguments(**base | {option: SAMPLES[option]}) != arguments(**base), option
        except SettingsError as error:
            assert "CLUSTERCONSENSUS_" in str(error)  # noqa: PT017  # a refusal is optional


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({}, "set CLUSTERCONSENSUS_DIRECTORY"),
        (MEMBER | CLIENT | {"name": "aa"}, "'aa' is not among CLUSTERCONSENSUS_MEMBERS: a, b"),
        (MEMBER | CLIENT | {"name": ""}, "'web4' is not among"),
        (MEMBER | CLIENT | {"directory": ""}, "MEMBERS, CLUSTERCONSENSUS_NAME must not be set"),
        (MEMBER | {"members": ""}, "cluster of its own"),
        (CLIENT | {"directory": "/nowhere"}, "cluster of its own"),
        (TLS | {"directory": "/nowhere"}, "cluster of its own"),
        ({"directory": "/nowhere", "membres": "a=h:1"}, "did you mean CLUSTERCONSENSUS_MEMBERS"),
        (MEMBER | {"quota": "1GiB # enough"}, "CLUSTERCONSENSUS_QUOTA: .* contains a comment"),
        (MEMBER | {"etcd": "127.0.0.1:9"}, "CLUSTERCONSENSUS_ETCD must not be set"),
        (MEMBER | {"key": "/k"}, "TLS needs CLUSTERCONSENSUS_CERTIFICATE and"),
        (MEMBER | {"members": "a=192.0.2.1:1"}, "AUTHORITY, or CLUSTERCONSENSUS_PLAIN_TEXT"),
        (MEMBER | {"probes": "0.0.0.0:5", "listen": "0.0.0.0:5"}, "both use"),
        ({"address": "https://127.0.0.1:3"}, "no TLS certificate"),
        (TLS | {"address": "/nowhere"}, "Unix socket"),
        ({"address": ","}, "found no store"),
        ({"address": "/long" * 20}, "exceeds the limit of 103 bytes"),
    ],
)
@pytest.mark.parametrize("kind", [Store, sync.Store])
def test_mistake_is_refused_with_the_names_of_variables(
    kind, variables, message, configure, monkeypatch
):
    monkeypatch.setattr(socket, "gethostname", lambda: "web4.example.com")
    configure(**variables)
    with pytest.raises(SettingsError, match=message):
        kind.from_env()


def test_member_is_named_after_its_host_and_shared_by_a_process(configure, monkeypatch, caplog):
    monkeypatch.setattr(socket, "gethostname", lambda: "b.example.com")
    configure(**MEMBER | CLIENT | {"name": "", "flavour": "mint", "etcd_allow_tls12": "off"})
    assert isinstance(Store.from_env(), SharedStore)
    assert "CLUSTERCONSENSUS_FLAVOUR" in caplog.text
    for kind in (Store, sync.Store):
        kind.from_env.__func__(create := Mock())
        assert create.call_args.kwargs.items() >= {("member", "b"), ("shared", "process")}


def test_laptops_need_only_a_directory_and_keep_their_data(configure, tmp_path):
    async def add():
        async with Store.from_env(shared=False) as store:
            return await store.counter("runs").add()

    configure(directory=tmp_path / "first")
    with sync.Store.from_env(shared=True) as store:
        assert store.counter("runs").add(5, timeout=PATIENCE) == 5
        configure(directory=tmp_path / "second")
        assert asyncio.run(add()) == 1
    configure(directory=tmp_path / "first")
    assert asyncio.run(add()) == 6


def test_clients_and_commands_reach_a_member_with_tls(configure, ports, tmp_path, capsys):
    def files(stem):
        names = {"certificate": f"{stem}.pem", "key": f"{stem}.key", "authority": "authority.pem"}
        return {option: tmp_path / name for option, name in names.items()}

    def output(command):
        assert main([*command.split(), f"--timeout={PATIENCE}"]) == 0
        return capsys.readouterr().out

    assert main(["certs", "cluster", str(tmp_path), "a"]) == 0
    admin, probes, directory = ports.take(), ports.take(), tmp_path / ("long" * 30)
    member = {"name": "a", "members": f"a={ports.take()}", "directory": directory}
    configure(**member, **files("member-a"), client=admin, probes=probes, cluster="shop")
    with sync.Store.from_env(shared=True) as store, store.lock("import", timeout=PATIENCE):
        output("kv put color red")
        assert "import" in output("store locks")
        assert "a is master" in output("master show").replace(f"({member['members'][2:]}) ", "")
        assert "master" in output(f"status --address {directory}")
        assert "voter" in output(f"member list --address unix:{directory}/workers/socket")
        assert "verified" in output(f"snapshot save {tmp_path}/backup")
        fetch = partial(build_opener(ProxyHandler({})).open, timeout=PATIENCE)
        with fetch(f"http://{probes}/livez") as response:
            assert response.read() == b"ok\n"

        configure(address=f"https://{admin}", cluster="shop", **files("client-app"))
        assert type(Store.from_env()) is StoreClient
        with sync.Store.from_env() as client:
            assert client.get("color", timeout=PATIENCE) == b"red"
        assert main(["snapshot", "save", f"{tmp_path}/denied"]) != 0
    assert main(["status", f"--address={tmp_path}"]) == 3
    assert "there is no socket at" in capsys.readouterr().err


def test_client_uses_the_socket_of_serve(configure, tmp_path):
    with Served(tmp_path, "a"):
        configure(address=tmp_path / "a")
        with sync.Store.from_env() as client:
            assert client.counter("calls").add(timeout=PATIENCE) == 1
        assert main(["store", "locks"]) == 0
