"""When a member's process asks for another place, and when a worker offers one.

These tests run in one process. ``test_containers`` and ``test_installations`` use real ones.
"""

import asyncio
import socket
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import StorageError, TransportError
from clusterconsensus.store.shared.config import MemberConfig
from clusterconsensus.store.shared.process import messages, placement, roster, spawn
from clusterconsensus.store.shared.process.messages import Hello, Offer, Problem, Wanted
from clusterconsensus.transport.address import parse_address
from tests.harness.ports import Ports, is_listening
from tests.support.patience import PATIENCE, until
from tests.transport.helpers import attached, run

HERE, ELSEWHERE = "net:[1]", "net:[2]"


class Connection:
    """The ``StreamWriter`` of a connection between the member's process and a worker."""

    def __init__(self):
        self.sent, self.unsent_bytes = [], 0
        self.transport = SimpleNamespace(get_write_buffer_size=lambda: self.unsent_bytes)

    def is_closing(self):
        return False

    def write(self, line):
        self.sent.append(messages.decode(line, messages.Notice | Offer) or line)


@pytest.fixture
def config(tmp_path):
    with Ports() as ports:
        members = {name: ports.take() for name in "ab"}
        yield MemberConfig(member="a", members=members, directory=str(tmp_path), cluster="shop")


@pytest.fixture
def uninstall(monkeypatch, tmp_path):
    return lambda: monkeypatch.setattr(spawn, "BOOTSTRAP", str(tmp_path / "deleted.py"))


# -- the worker's side


def answer(problem, config):
    connection = Connection()
    run(placement.answer(problem, config, connection))
    return connection.sent


@pytest.mark.parametrize("problem", [Problem.UNINSTALLED, Problem.CANNOT_LISTEN])
def test_worker_that_is_installed_and_can_listen_offers_and_frees_the_port(config, problem):
    assert answer(problem, config) == [Offer()]
    assert not is_listening(config.members["a"])


@pytest.mark.parametrize("problem", [Problem.UNINSTALLED, Problem.CANNOT_LISTEN])
def test_worker_whose_installation_was_deleted_does_not_offer(config, uninstall, problem):
    uninstall()
    assert answer(problem, config) == []


@pytest.mark.parametrize("problem", Problem)
def test_worker_that_cannot_listen_does_not_offer(config, problem):
    with socket.create_server(parse_address(config.members["a"])):
        assert answer(problem, config) == []


def test_worker_that_no_peer_reaches_does_not_offer_and_frees_the_port(config, monkeypatch):
    monkeypatch.setattr(placement, "LISTEN_SECONDS", 0.01)
    assert answer(Problem.UNREACHED, config) == []
    assert not is_listening(config.members["a"])


def test_worker_that_a_peer_reaches_offers(config, monkeypatch):
    async def main():
        a, b = (Member(*each) for each in config.members.items())
        answering = asyncio.create_task(placement.answer(Problem.UNREACHED, config, connection))
        await until(lambda: is_listening(a.address))
        async with attached(b) as (peer, _):
            peer.send("shop", a, [b"hello"])
            await answering

    monkeypatch.setattr(placement, "LISTEN_SECONDS", PATIENCE)
    connection = Connection()
    run(main())
    assert connection.sent == [Offer()]


# -- the member's side


class Process:
    """The search of a member's process, whose workers are in some networks."""

    def __init__(self, config, *networks):
        self.status = SimpleNamespace(transport={"messages_received": 0}, members=["a", "b"])
        store = SimpleNamespace(participant=SimpleNamespace(status=lambda: self.status))
        self.candidate = SimpleNamespace(store=store, start_error=None)
        generation = messages.generation_of(config)
        self.roster = roster.Roster(generation)
        self.hellos = [Hello(generation, 1, 1, False, each) for each in networks]
        for hello in self.hellos:
            self.roster.add(Connection(), hello)
        self.search = placement.Search(config, self.candidate, self.roster)

    def receive(self):
        self.status.transport["messages_received"] += 1

    def check(self):
        """Return the problem that each worker is asked about, or None."""
        self.search.check()
        problems = []
        for connection in self.roster.workers:
            problems.append(connection.sent[0].problem if connection.sent else None)
            assert connection.sent == [Wanted(each) for each in problems[-1:] if each]
            connection.sent.clear()
        return problems


@pytest.fixture(autouse=True)
def own_network(monkeypatch):
    monkeypatch.setattr(messages, "network", lambda: HERE)


def test_member_asks_other_networks_only_while_no_message_arrives(config):
    process = Process(config, HERE, ELSEWHERE)
    for _ in range(2):
        process.receive()
        assert process.check() == [None, None]
        assert process.check() == [None, Problem.UNREACHED]


def test_member_without_messages_does_not_ask_its_own_or_an_unknown_network(config):
    assert Process(config, HERE, "").check() == [None, None]


@pytest.mark.parametrize(
    ("configured", "current", "problem"),
    [("a", "a", None), ("ab", "", Problem.UNREACHED), ("a", "ab", Problem.UNREACHED)],
)
def test_member_misses_messages_only_if_it_has_peers(config, configured, current, problem):
    members = {name: config.members[name] for name in configured}
    process = Process(replace(config, members=members), ELSEWHERE)
    process.status.members = list(current)
    assert process.check() == [problem]


@pytest.mark.parametrize(
    ("error", "problem"),
    [(TransportError("in use"), Problem.CANNOT_LISTEN), (StorageError("full"), None), (None, None)],
)
def test_member_that_has_not_started_asks_only_if_it_cannot_listen(config, error, problem):
    process = Process(config, HERE, ELSEWHERE)
    process.candidate.store, process.candidate.start_error = None, error
    assert process.check() == [problem, problem]


def test_deleted_installation_is_logged_once_and_asks_the_own_network(config, uninstall, caplog):
    process = Process(config, HERE, ELSEWHERE)
    process.receive()
    assert (process.check(), caplog.text) == ([None, None], "")
    uninstall()
    for _ in range(3):
        process.receive()
        assert process.check() == [Problem.UNINSTALLED, None]
    assert caplog.text.count("was deleted") == 1


def test_suspended_worker_is_not_asked(config):
    process = Process(config, ELSEWHERE, ELSEWHERE)
    next(iter(process.roster.workers)).unsent_bytes = 1
    assert process.check() == [None, Problem.UNREACHED]


def test_member_makes_way_for_the_first_offer_only(config, caplog):
    process = Process(config, ELSEWHERE, ELSEWHERE)
    process.check()
    for hello in process.hellos:
        process.search.on_offer(hello)
    process.roster.tell_stopping()
    assert process.roster.is_superseded
    assert [each.sent[-1].must_yield for each in process.roster.workers] == [False, True]
    assert caplog.text.count("restarts, because its address leads to another network") == 1


def test_member_stays_if_its_problem_has_passed_before_the_offer(config, caplog):
    process = Process(config, ELSEWHERE)
    process.check()
    process.receive()
    process.check()
    process.search.on_offer(process.hellos[0])
    assert (process.roster.is_superseded, caplog.text) == (False, "")
    assert process.roster.offered.is_set()
