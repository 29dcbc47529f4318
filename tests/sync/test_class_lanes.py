"""A class's blocking client keeps its calls apart when a signal or a fork meets its lines."""

import signal
import sys
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest

from clusterconsensus import Machine, query, sync
from clusterconsensus.client import class_lines, line_dialer
from clusterconsensus.client.line_connections import ThreadConnection
from clusterconsensus.transport.http import HttpTransport
from tests.client.line_helpers import Shop
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import ROOT
from tests.participant.helpers import STEADY
from tests.store.shared.lines import record_http
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

handled = threading.Event()
gate = SimpleNamespace(is_open=None)


def signal_caller():
    """Signal the main thread, and hold back the response until the gate opens."""
    while not handled.is_set():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        handled.wait(0.05)  # a signal that arrives just before the caller's wait does not end it
    until(lambda: gate.is_open())


class Bell(Machine):
    rings: int = 0

    def ring(self) -> int:
        signal_caller()
        self.rings += 1
        return self.rings

    def echo(self, text: str) -> str:
        return text

    @query
    def listen(self) -> int:
        signal_caller()
        return 1

    @query
    def count(self) -> int:
        return self.rings


def member_of(state, directory, address):
    return sync.Participant(
        cluster="shop",
        member="a",
        members={"a": address},
        state=state,
        directory=directory,
        transport=HttpTransport(address),
        settings=STEADY,
    )


@pytest.fixture
def address():
    with closing(Ports()) as ports:
        yield ports.take()


@pytest.fixture
def lane(tmp_path, address, monkeypatch):
    """A client whose only lane is open. ``routes`` records its lane's and its HTTP requests."""

    def recording(self, *arguments):
        routes.append("lane")
        return ask(self, *arguments)

    def is_open():
        routes.clear()
        assert client.call(Bell.echo, "ready") == "ready"
        return routes == ["lane"]

    def on_signal(work, requests):
        """Install a handler. The member responds once the client has made so many requests."""

        def handler(*_):
            if not handled.is_set():
                handled.set()
                work()

        routes.clear()
        gate.is_open = lambda: len(routes) >= requests
        signal.signal(signal.SIGUSR1, handler)

    routes, ask = record_http(monkeypatch), ThreadConnection.ask
    monkeypatch.setattr(ThreadConnection, "ask", recording)
    monkeypatch.setattr(class_lines, "LANES", 1)  # so that no other replaces one that is lost
    monkeypatch.setattr(line_dialer, "RECONNECT_SECONDS", 0.0)
    handled.clear()
    before = signal.getsignal(signal.SIGUSR1)
    own_thread = sync.LoopThread()  # the member blocks the default one while it holds a response
    try:
        with (
            member_of(Bell(), tmp_path, address),
            sync.Client(address, "shop", timeout=PATIENCE, loop_thread=own_thread) as client,
        ):
            until(is_open)
            yield SimpleNamespace(
                client=client, routes=routes, is_open=is_open, on_signal=on_signal
            )
            handled.set()  # after a failure, the member may still be waiting
            gate.is_open = lambda: True
    finally:
        signal.signal(signal.SIGUSR1, before)


any_request = pytest.mark.parametrize(
    ("verb", "method", "rings"), [("call", Bell.ring, 1), ("read", Bell.listen, 0)]
)


@any_request
@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])  # the second is an OSError
def test_interrupted_request_leaves_its_response_to_no_later_call(lane, verb, method, rings, kind):
    def interrupt():
        raise kind("from the handler")

    lane.on_signal(interrupt, requests=2)
    with pytest.raises(kind, match="from the handler"):
        getattr(lane.client, verb)(method)
    assert lane.routes == ["lane"]
    assert lane.client.call(Bell.echo, "next") == "next"
    until(lane.is_open)
    assert lane.client.read(Bell.count) == rings


@any_request
def test_request_continues_on_its_lane_after_a_handler_has_returned(lane, verb, method, rings):
    lane.on_signal(lambda: None, requests=1)
    assert getattr(lane.client, verb)(method) == 1
    assert lane.client.read(Bell.count) == rings
    assert lane.routes == ["lane", "lane"]


@any_request
def test_handler_that_calls_the_same_client_gets_its_own_result(lane, verb, method, rings):
    found = []
    lane.on_signal(lambda: found.append(lane.client.call(Bell.echo, "inner")), requests=2)
    assert getattr(lane.client, verb)(method) == 1
    assert found == ["inner"]
    assert lane.routes.count("lane") == 1
    assert lane.client.read(Bell.count) == rings


@pytest.mark.slow
@pytest.mark.parametrize("form", ["blocking", "async"])
def test_forked_children_open_their_own_lines_and_spare_the_parents(tmp_path, address, form):
    program = ["-W", "ignore::DeprecationWarning", "-m", "tests.sync.line_forks", form, address]
    with member_of(Shop(), tmp_path, address) as member:
        done = run_process(
            [sys.executable, *program], capture_output=True, text=True, cwd=ROOT, timeout=PATIENCE
        )
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        sessions, totals = zip(*map(str.split, done.stdout.splitlines()), strict=True)
        assert len(set(sessions)) == 3
        assert sorted(map(int, totals)) == [*range(1, member.read(Shop.sum) + 1)]
