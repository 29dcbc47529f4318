"""The guide to outboxes: its example, its recipes, and the steps that resume lost results."""

import asyncio
import contextlib
import json
import os
import re
import sys
import textwrap
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from clusterconsensus import OutboxHandler, Participant
from tests.harness.commands import run_process
from tests.harness.ports import Ports, is_listening
from tests.harness.processes import Process
from tests.harness.waiting import until
from tests.participant.environments import environment
from tests.participant.helpers import run
from tests.support import patience
from tests.support.documents import example
from tests.support.patience import PATIENCE

pytestmark = pytest.mark.slow

RECORD = "        self.paid[key] = paid\n"
BUG = """\
        if self.context.version < 2 and key.startswith("ada"):
            raise KeyError(key)
"""


class Terminal:
    """Runs the guide's commands in a folder with its files. Only the ports differ."""

    def __init__(self, folder, ports):
        self.folder = folder
        self._peer_address = ports.take()
        self.variables = environment(client=ports.take()) | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONDONTWRITEBYTECODE": "1",
            "no_proxy": "*",
        }
        (folder / "shop.py").write_text(example("outbox/class"))
        (folder / "payments.py").write_text(example("outbox/handlers"))

    def run(self, script):
        options = {"cwd": self.folder, "env": self.variables, "capture_output": True, "text": True}
        done = run_process(["sh", "-ec", script], **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def payments(self):
        return json.loads(self.run(example("outbox/bill").splitlines()[-1]))

    @contextlib.contextmanager
    def serving(self, url, command=None):
        command = (command or example("outbox/serve")).replace("http://127.0.0.1:8402", url)
        script = f"exec env {command.replace('127.0.0.1:7001', self._peer_address)}"
        log = self.folder / "log"
        log.unlink(missing_ok=True)
        with Process(["sh", "-c", script], log, cwd=self.folder, env=self.variables) as member:
            until(lambda: "member a started" in log.read_text() or member.poll() is not None)
            assert member.poll() is None, member.logged()
            yield member
            member.terminate()
            assert member.wait(PATIENCE) == 0


@pytest.fixture
def terminal(tmp_path):
    with Ports() as ports:
        yield Terminal(tmp_path, ports)


def defined(source):
    namespace = {}
    exec(compile(source, "guide.py", "exec", dont_inherit=True), namespace)
    return namespace


def member_of(state, handler, directory):
    return Participant(
        cluster="guide",
        member="a",
        members={"a": "127.0.0.1:0"},
        state=state,
        directory=directory,
        outbox_handlers=[handler],
    )


@contextlib.contextmanager
def payments():
    """Yield the URL of a service that fails each key's first request, and the keys it has got."""
    keys = []

    class Request(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            key = self.headers["Idempotency-Key"]
            status = {b"cents=900": 200, b"cents=5000": 402}[body] if key in keys else 503
            keys.append(key)
            self.send_response(status)
            self.end_headers()

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Request) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/", keys
        finally:
            server.shutdown()


def test_example_bills_a_customer(terminal):
    with Ports() as ports:
        address = ports.take()
        source = example("outbox/bank").replace("8402", address.partition(":")[2])
        with Process([sys.executable, "-c", source], terminal.folder / "bank.log") as bank:
            until(lambda: is_listening(address))
            with terminal.serving(f"http://{address}"):
                terminal.run(example("outbox/bill"))
                assert until(terminal.payments) == {"ada/2027-01": True}
            assert bank.logged().count("charged ada/2027-01 cents=900") == 1


@pytest.mark.parametrize("uses_variable", [False, True])
def test_serve_retries_the_items_and_replay_performs_none(uses_variable, terminal):
    command = example("outbox/serve")
    if uses_variable:
        flag = "--outbox-handlers payments:handlers"
        assert flag in command
        command = f"CLUSTERCONSENSUS_OUTBOX_HANDLERS=payments:handlers {command.replace(flag, '')}"
    with payments() as (url, keys), terminal.serving(url, command):
        terminal.run("clusterconsensus call bill ada 2027-01 900 --address ./shop-data")
        terminal.run("clusterconsensus call bill bob 2027-01 5000 --address ./shop-data")
        until(lambda: len(terminal.payments()) == 2)
        assert terminal.payments() == {"ada/2027-01": True, "bob/2027-01": False}
        terminal.variables["PAYMENTS_URL"] = url
        terminal.run("clusterconsensus replay shop-data --state shop:Shop --previous .")
    assert sorted(keys) == ["ada/2027-01"] * 2 + ["bob/2027-01"] * 2


def test_steps_find_a_lost_result_and_record_it_without_a_second_action(terminal):
    source = example("outbox/class").replace("Table[", "dict[")
    source = source.replace("(Machine)", "(Machine, atomic_since=None)")
    assert RECORD in source
    deployed = source.replace(RECORD, BUG + RECORD)
    resume = textwrap.indent(example("lost-results/method"), "    ")
    corrected = f"{deployed.replace('Shop(Machine', 'Shop(Machine, version=2')}\n{resume}"
    terminal.variables["CLUSTERCONSENSUS_DIRECTORY"] = "shop-data"

    def findings():
        return str(json.loads(terminal.run("clusterconsensus status --json"))["findings"])

    (terminal.folder / "shop.py").write_text(deployed)
    with payments() as (url, keys):
        with terminal.serving(url):
            terminal.run("clusterconsensus call bill ada 2027-01 900")
            until(lambda: "the outbox unpaid has lost results" in findings())
            terminal.run("clusterconsensus call bill bob 2027-01 900")
            assert until(terminal.payments) == {"bob/2027-01": True}
            assert re.search("lost results.* `history calls --method charged`", findings())
            [line] = terminal.run(example("lost-results/find")).splitlines()
            assert json.loads(line)["arguments"] == ["ada/2027-01", 900, True]
        (terminal.folder / "shop.py").write_text(corrected)
        with terminal.serving(url):
            terminal.run(example("lost-results/resume"))
            assert terminal.payments() == {"ada/2027-01": True, "bob/2027-01": True}
            assert "lost results" not in findings()
    assert keys.count("ada/2027-01") == 2  # the service fails each first request


def test_async_attempts_share_one_client(tmp_path, monkeypatch):
    shop = defined(example("outbox/class"))["Shop"]
    recipe = defined(example("outbox/shared-client"))

    async def main():
        handler = OutboxHandler(shop.charged, recipe["charge"])
        async with member_of(shop(), handler, tmp_path) as member:
            for customer in ("ada", "bob"):
                await member.call(shop.bill, customer, "2027-01", 900)
            await patience.until(lambda: len(member.state.paid) == 2)
        assert recipe["client"].cache_info().misses == 1
        await recipe["client"]().close()

    with payments() as (url, keys):
        monkeypatch.setenv("PAYMENTS_URL", url)
        run(main())
    assert sorted(keys) == ["ada/2027-01"] * 2 + ["bob/2027-01"] * 2


def test_messages_of_each_subscriber_keep_their_order_despite_failures(tmp_path):
    feed = defined(example("outbox/order"))["Feed"]
    texts = [str(number) for number in range(30)]
    received = {"ada": [], "bob": []}
    failing = {("ada", "0"), ("bob", "7")}

    async def send(key, message):
        await asyncio.sleep(0)
        if message in failing:
            failing.remove(message)
            raise ConnectionError
        subscriber, text = message
        received[subscriber].append(text)

    async def main():
        async with member_of(feed(), OutboxHandler(feed.sent, send), tmp_path) as member:
            for text in texts:
                for subscriber in received:
                    await member.call(feed.publish, subscriber, text)
            await patience.until(lambda: not member.state.unsent)

    run(main())
    assert received == {"ada": texts, "bob": texts}
    assert not failing


def test_unit_test_passes(tmp_path):
    (tmp_path / "shop.py").write_text(example("outbox/class"))
    program = example("outbox/unit-test") + "\ntest_charge_is_recorded_once()"
    done = run_process([sys.executable, "-c", program], cwd=tmp_path, capture_output=True)
    assert done.returncode == 0, done.stderr
