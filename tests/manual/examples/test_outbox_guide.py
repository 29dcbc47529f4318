"""The guide to outboxes: its class and handler under ``serve``, its unit test, and ``replay``."""

import contextlib
import shlex
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from clusterconsensus.sync import Client
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import Process
from tests.harness.waiting import until
from tests.participant.environments import environment
from tests.support.documents import example
from tests.support.patience import PATIENCE

pytestmark = pytest.mark.slow

QUERY = """
    @query
    def results(self) -> dict[str, bool]:
        return dict(self.paid)
"""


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


@pytest.mark.parametrize("uses_variable", [False, True])
def test_serve_performs_the_items_and_replay_does_not(uses_variable, tmp_path):
    source = f"from clusterconsensus import query\n{example('outbox/class')}{QUERY}"
    (tmp_path / "shop.py").write_text(source)
    (tmp_path / "payments.py").write_text(example("outbox/handlers"))
    namespace = {}
    exec(compile(source, "shop.py", "exec", dont_inherit=True), namespace)
    shop = namespace["Shop"]
    command = [sys.executable, "-m", *shlex.split(example("outbox/serve"))]
    with Ports() as ports, payments() as (url, keys):
        admin = ports.take()
        options = {"name": "a", "members": f"a={ports.take()}", "client": admin}
        if uses_variable:
            *command, _, options["outbox_handlers"] = command
        variables = environment(cluster="shop", directory=tmp_path / "data", **options)
        variables |= {"PAYMENTS_URL": url, "no_proxy": "*"}
        with (
            Process(command, tmp_path / "log", env=variables, cwd=tmp_path),
            Client(admin, "shop", timeout=PATIENCE) as client,
        ):
            client.call(shop.bill, "ada", "2027-01", 900)
            client.call(shop.bill, "bob", "2027-01", 5000)
            until(lambda: len(client.read(shop.results)) == 2, pause=0.05)
            assert client.read(shop.results) == {"ada/2027-01": True, "bob/2027-01": False}
        replay = [*command[:3], "replay", "data", "--state", "shop:Shop", "--previous", "."]
        done = run_process(replay, cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
    assert sorted(keys) == ["ada/2027-01"] * 2 + ["bob/2027-01"] * 2


def test_unit_test_passes(tmp_path):
    (tmp_path / "shop.py").write_text(example("outbox/class"))
    program = example("outbox/unit-test") + "\ntest_charge_is_recorded_once()"
    done = run_process([sys.executable, "-c", program], cwd=tmp_path, capture_output=True)
    assert done.returncode == 0, done.stderr
