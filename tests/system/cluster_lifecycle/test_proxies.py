"""The proxy settings in ``examples/deploy``, in front of three real members."""

import contextlib
import os
import re
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus import Tls
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.sync import StoreClient
from tests.harness.processes import ROOT, Process
from tests.harness.web import fetch
from tests.participant.helpers import Ports
from tests.store.shared.lines import record_http, wait_for_line
from tests.support.patience import PATIENCE
from tests.support.programs import require, unavailable
from tests.sync.helpers import until
from tests.system.cluster_lifecycle.served import Served

pytestmark = pytest.mark.slow

FILES = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}
PATH = f"{os.environ['PATH']}{os.pathsep}/usr/sbin"


def localized(name, served, probes, plain, tls):
    """Return a shipped file with this test's addresses."""
    text = (ROOT / "examples" / "deploy" / FILES[name]).read_text()
    for number, member in enumerate(served.names, 1):
        port = probes[member].split(":")[1]
        text = text.replace(f".{number}:7200 port 7300", f".{number}:7200 port {port}")
        text = text.replace(f"10.0.0.{number}:7200", served.clients[member])
    text = re.sub(r" :?7443\b", f" {tls}", text.replace("127.0.0.1:7080", plain))
    addresses = re.findall(r"^\s*(?:bind|listen(?=.*;)|server(?: [abc])?) ([^{\s]+)", text, re.M)
    assert len(addresses) == 8
    assert all(each.startswith("127.0.0.1:") for each in addresses)
    return text


def proxy(name, text, home):
    program, file = shutil.which(name, path=PATH), home / FILES[name]
    if name == "haproxy":
        command = [program, "-db", "-f", file]
    else:  # in one process, and with all its files in the test's folder
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        folders = "".join(f"{kind}_temp_path {home}/{kind};" for kind in kinds)
        text = text.replace("\nhttp {", f"\nhttp {{{folders}")
        settings = f"daemon off; master_process off; pid {home}/pid; error_log stderr;"
        command = [program, "-e", "stderr", "-c", file, "-g", settings]
    file.write_text(text)
    return Process(command)


def accepts(address):
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def is_ready(address):
    return fetch(f"http://{address}/readyz") is not None


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("name", FILES)
def test_locks_and_watches_outlast_the_death_of_each_member(name, has_tls, tmp_path, monkeypatch):
    require(name, path=PATH)
    if name == "nginx" and not os.path.exists("/usr/lib/nginx/modules/ngx_stream_module.so"):
        unavailable("Debian's libnginx-mod-stream is not installed")

    def files(owner):
        names = {"certificate": f"{owner}.pem", "key": f"{owner}.key", "authority": "authority.pem"}
        return {option: tmp_path / file for option, file in names.items()} if has_tls else {}

    def increment(client):
        for _ in range(5):
            with client.lock("count", ttl=60, timeout=PATIENCE):
                client.put("count", str(int(client.get("count") or 0) + 1))

    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(contextlib.closing(Ports()))
        probes, plain, tls = {each: ports.take() for each in "abc"}, ports.take(), ports.take()
        options = {each: {"probes": probes[each], **files(f"member-{each}")} for each in "abc"}
        served = Served(tmp_path, "abc", options=options)
        if has_tls:
            assert served.command("certs", "cluster", str(tmp_path), *"abc").returncode == 0
        stack.enter_context(served)
        text = localized(name, served, probes, plain, tls)
        process = stack.enter_context(proxy(name, text, tmp_path))
        address = tls if has_tls else plain
        until(lambda: process.poll() is not None or accepts(address))
        assert process.poll() is None
        security = {"tls": Tls(**files("client-app"))} if has_tls else {}
        clients = [
            stack.enter_context(StoreClient([address], timeout=PATIENCE, **security))
            for _ in range(3)
        ]
        first, http = clients[0], record_http(monkeypatch)
        if name == "nginx" and not has_tls:  # it removes the request for an upgrade
            until(lambda: first.get("count") or first._async._dialer.is_paused(address))
        else:
            for client in clients:
                wait_for_line(client, http)
        revision = first.put("large", b"x" * MAX_VALUE_BYTES)
        assert first.get("large") == b"x" * MAX_VALUE_BYTES
        watch = first.watch("count", revision=revision)
        pool = stack.enter_context(ThreadPoolExecutor(3))
        values = []
        for member in "abc":  # this includes the master, and the member that the clients use
            increments = pool.map(increment, clients)
            values.append(watch.next(timeout=PATIENCE)[1][0].kv.value)
            served.kill(member)
            list(increments)
            values += [watch.next(timeout=PATIENCE)[1][0].kv.value for _ in range(14)]
            if member != "c":
                served.start(member)
                until(lambda member=member: is_ready(probes[member]))
        assert values == [b"%d" % count for count in range(1, 46)]
