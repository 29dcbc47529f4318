"""The long-running programs of the manual close their member on SIGTERM, without a traceback."""

import contextlib
import re
import signal
import subprocess
import sys

import pytest

from clusterconsensus.sync import Client
from tests.harness.processes import ROOT, Process, at_home
from tests.manual.pages import Page
from tests.participant.helpers import Ports
from tests.support.documents import blocks, read, value
from tests.support.patience import PATIENCE

HANDLER = re.compile(r"add_signal_handler\(\S+, asyncio\.current_task\(\)\.cancel\)")
LONG_RUNNING = re.compile(r"while True|wait_closed\(\)|Event\(\)\.wait\(\)")


def prints(text):
    def wait(process, page):
        assert any(text in line for line in process.stdout)

    return wait


def applies_an_http_change(process, page):
    with Client([page.localize("127.0.0.1:8001")], "shop") as client:
        assert client.submit(["apple", 5], timeout=PATIENCE) == 5


PROGRAMS = {
    "http": ("", applies_an_http_change),
    "examples/apple_shop.py": ("a", prints("sold apple")),
    "examples/replicated_map.py": (
        "-listen 127.0.0.1:7001 -initMaster -interval 0.05",
        prints("is up"),
    ),
}
"""The arguments of each program, and a function that waits until it has applied a change. The
other examples get SIGTERM in ``tests/manual/examples``."""


@pytest.fixture
def page(path):
    with contextlib.closing(Ports()) as ports:
        yield Page(path, ports)


def started(source, arguments, folder):
    (folder / "program.py").write_text(source)
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    command = [sys.executable, "program.py", *arguments.split()]
    return Process(command, cwd=folder, env=at_home(folder), **output)


def assert_stops_cleanly(process, folder):
    assert not list(folder.rglob("snapshot-*.snap"))
    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=PATIENCE)
    assert process.returncode == 0, output
    assert "Traceback" not in output
    assert list(folder.rglob("snapshot-*.snap")), "a clean stop takes a snapshot"


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        pytest.param(each, marks=[] if each == "examples/apple_shop.py" else pytest.mark.slow)
        for each in PROGRAMS
    ],
)
def test_program_stops_cleanly_on_sigterm(path, page, tmp_path):
    arguments, wait_for_a_change = PROGRAMS[path]
    source = page.localize(page.text) if path.endswith(".py") else page.take("class-stock")
    with started(source, page.localize(arguments), tmp_path) as process:
        wait_for_a_change(process, page)
        assert_stops_cleanly(process, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["classes"])
def test_handler_for_blocking_programs_stops_cleanly(page, tmp_path):
    handler = value("classes/signal-handler")
    source = f"""
import signal, sys, time
from clusterconsensus.sync import Store

{handler}
with Store("a", members={{"a": "127.0.0.1:7001"}}, directory="data") as store, store.lock("till"):
    print("locked", flush=True)
    while True:
        time.sleep(0.1)
"""
    with started(page.localize(source), "", tmp_path) as process:
        prints("locked")(process, page)
        assert_stops_cleanly(process, tmp_path)


def test_every_long_running_async_program_has_the_same_handler():
    sources = [
        (each.name or each.path, each.code) for each in blocks() if each.language == "python"
    ]
    sources += [(path, read(path)) for path in (ROOT / "examples").rglob("*.py")]
    programs = [
        each for each in sources if "asyncio.run(" in each[1] and LONG_RUNNING.search(each[1])
    ]
    assert {ROOT / each for each in PROGRAMS if each != "http"} | {"http/class-stock"} <= {
        path for path, _ in programs
    }
    assert [path for path, source in programs if not HANDLER.search(source)] == []
