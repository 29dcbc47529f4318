"""``serve`` selects an event loop, and works on both."""

import signal
import socket
import sys
import tomllib
from contextlib import ExitStack, closing

import pytest

from clusterconsensus.runtime import event_loop
from clusterconsensus.transport.address import parse_address
from clusterconsensus.util.clock import is_uvloop
from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.participant.helpers import Ports
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served
from tools.lowest import lowest

uvloop = pytest.importorskip("uvloop")


@pytest.mark.parametrize(
    ("version", "is_used"), [(None, False), ("0.9.1", False), ("0.24.0", True), ("1.0rc1", True)]
)
def test_missing_or_old_uvloop_is_ignored(monkeypatch, version, is_used):
    monkeypatch.delenv("CLUSTERCONSENSUS_COMPILED", raising=False)
    monkeypatch.setattr(uvloop, "__version__", version)
    monkeypatch.setitem(sys.modules, "uvloop", uvloop if version else None)
    with closing(event_loop.new_event_loop()) as loop:
        assert is_uvloop(loop) == is_used


@pytest.mark.parametrize(
    ("kind", "compiled", "is_used"),
    [("auto", "0", False), ("uvloop", "0", True), ("asyncio", "", False)],
)
def test_disabling_compiled_code_affects_only_auto(monkeypatch, kind, compiled, is_used):
    monkeypatch.setenv("CLUSTERCONSENSUS_COMPILED", compiled)
    with closing(event_loop.new_event_loop(kind)) as loop:
        assert is_uvloop(loop) == is_used


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "message"), [("uvloop", "install the extra 'fast'"), ("trio", "asyncio or uvloop")]
)
def test_serve_refuses_an_unavailable_loop_before_it_creates_data(tmp_path, kind, message):
    program = (
        "import sys; sys.modules['uvloop'] = None\n"
        "from clusterconsensus.cli import main; sys.exit(main(sys.argv[1:]))"
    )
    options = ["--name=a", "--members=a=127.0.0.1:0", "--client=127.0.0.1:0", f"--loop={kind}"]
    done = run_process(
        [sys.executable, "-c", program, "serve", *options, "--directory", tmp_path / "data"],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert (done.returncode, (tmp_path / "data").exists()) == (2, False)
    assert message in done.stderr


def test_minimum_version_matches_the_extra():
    pins = lowest(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"])
    assert any(pin.startswith("uvloop=={}.{}; ".format(*event_loop.MIN_UVLOOP)) for pin in pins)


@pytest.mark.slow
def test_serve_stops_cleanly_with_open_connections(each_loop, tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("CLUSTERCONSENSUS_LOOP", each_loop)
    with ExitStack() as clients, Served(tmp_path, "a") as served:
        for address in (served.addresses["a"], served.clients["a"]):
            clients.enter_context(socket.create_connection(parse_address(address)))
        assert served.command("kv", "put", "k", "v").returncode == 0
        assert served.command("kv", "get", "k").stdout.strip() == "v"
    log = capfd.readouterr().err
    assert f"the event loop is {each_loop}" in log
    assert "Traceback" not in log


INTERRUPTED_TWICE = """
import signal, sys
from clusterconsensus.cli import main
from clusterconsensus.cli.commands import serve

serve.notify_service_manager = lambda _: signal.raise_signal(signal.SIGINT)  # ready, then stopping
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.slow
def test_second_sigint_ends_serve_at_once(tmp_path):
    with closing(Ports()) as ports:
        options = ["--name=a", f"--members=a={ports.take()}", f"--client={ports.take()}"]
        done = run_process(
            [sys.executable, "-c", INTERRUPTED_TWICE, "serve", *options, "--directory", tmp_path],
            capture_output=True,
            timeout=PATIENCE,
        )
    assert done.returncode == -signal.SIGINT
    assert b"Traceback" not in done.stderr
