"""The stage 'classes' of the benchmark: its verification, Restate's isolation, and its table."""

import asyncio
import os
import socket
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from bench.compare.classes import isolation, scenarios, turn
from bench.compare.classes.restate import Restate
from bench.compare.classes.system import ACCOUNTS, Host, System
from bench.support import manual, report
from bench.support.figures import Figures
from bench.support.processes import BenchError
from tests.harness.commands import process_output

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")

BLOCKING_ROWS = {"threads", "processes"}


class InMemory(System):
    """A correct system, which is also its own bank."""

    outage_errors = (ConnectionError,)

    def __init__(self):
        self.balances, self.paid = Counter(), Counter()
        self.keys = set()
        self.bank_cents = 0

    async def start(self):
        pass

    async def deposit(self, account, cents, key):
        if key not in self.keys:
            self.balances[account] += cents
        if key and not self.keys:
            self.keys.add(key)
            raise ConnectionError("the response was lost")

    async def payout(self, account, cents, key):
        self.balances[account] -= cents
        self.paid[account] += cents
        self.bank_cents += cents

    async def read(self, account):
        return self.balances[account], self.paid[account]

    async def leader_pids(self):
        return []

    async def arrival(self, count):
        return time.monotonic()

    async def total(self):
        return self.bank_cents


class LosesDeposit(InMemory):
    async def fail_over(self):
        self.balances[ACCOUNTS[-1]] -= turn.DEPOSIT_CENTS


class RepeatsDeposit(InMemory):
    async def deposit(self, account, cents, key):
        if key in self.keys:
            self.balances[account] += cents
        await super().deposit(account, cents, key)


class RecordsTwice(InMemory):
    async def fail_over(self):
        self.paid[ACCOUNTS[-1]] += turn.PAYOUT_CENTS


class PaysTwice(InMemory):
    async def fail_over(self):
        self.bank_cents += turn.PAYOUT_CENTS


class RecordsNothing(InMemory):
    async def read(self, account):
        return self.balances[account], 0


class RefusesPayouts(InMemory):
    async def payout(self, account, cents, key):
        raise ConnectionError("refused")


class TestVerification:
    @pytest.fixture
    def run(self, monkeypatch):
        loop = turn.closed_loop

        def counted_loop(operation, outstanding, count=100, seconds=None):
            return loop(operation, outstanding=outstanding, count=count)

        monkeypatch.setattr(turn, "closed_loop", counted_loop)
        monkeypatch.setattr(turn, "PAYOUTS_PER_SECOND", 1000)
        return lambda system: asyncio.run(turn.Turn(system, system, seconds=0.005).run())

    def test_correct_system_gets_a_figure_for_each_row(self, run):
        assert run(InMemory()).keys() == scenarios.UNITS.keys() - BLOCKING_ROWS

    @pytest.mark.parametrize(
        ("kind", "message"),
        [
            (LosesDeposit, "account-63 has"),
            (RepeatsDeposit, "account-0 has"),
            (RecordsTwice, "account-63 has"),
            (PaysTwice, "the bank has paid"),
            (RefusesPayouts, "64 calls failed"),
        ],
    )
    def test_wrong_system_fails(self, run, kind, message):
        with pytest.raises(BenchError, match=message):
            run(kind())

    def test_unrecorded_payout_fails(self, run, monkeypatch):
        monkeypatch.setattr(turn, "RECORD_SECONDS", 0.01)
        with pytest.raises(BenchError, match="a payout was not recorded"):
            run(RecordsNothing())


class TestIsolation:
    def test_restate_starts_nothing_beside_another_interface(self, tmp_path, monkeypatch):
        async def start():
            async with AsyncExitStack() as stack:
                await Restate(Host(tmp_path, stack)).start()

        monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "eth0")])
        monkeypatch.setattr(Host, "spawn", lambda *_: pytest.fail("a process was started"))
        with pytest.raises(BenchError, match="eth0"):
            asyncio.run(start())

    def test_restate_is_left_out_without_a_namespace(self, tmp_path, monkeypatch):
        monkeypatch.setenv("PATH", str(tmp_path))
        installed = scenarios.VARIANTS["restate"]._replace(programs=(), packages=())
        assert "network namespace" in scenarios.obstacle(installed)

    @pytest.mark.slow
    def test_prefix_gives_a_namespace_of_its_own_with_only_loopback(self):
        if not isolation.is_possible():
            pytest.skip("this user cannot make a network namespace")
        command = ["sh", "-c", "readlink /proc/self/ns/net; ip -brief link show up"]
        namespace, link = process_output([*isolation.prefix(), *command], text=True).splitlines()
        assert namespace != os.readlink("/proc/self/ns/net")
        assert link.startswith("lo ")


def test_table_omits_a_failed_system_and_a_missing_one_is_named(tmp_path, monkeypatch, capsys):
    def take_turn(name, directory, seconds, calls_only):
        if name == "embedded":
            raise BenchError("embedded: a wrong balance")
        return dict.fromkeys(scenarios.UNITS, figures.round)

    figures = Figures()
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(tmp_path))
        patch.setattr(scenarios, "take_turn", take_turn)
        for figures.round in (1, 2, 3):
            scenarios.measure(figures, tmp_path, quick=False)
    built = report.build_report(figures, tmp_path, quick=False, seconds=1, sync_delay_ms=0)
    assert built.failures == ["classes: embedded: a wrong balance"]
    assert "restate was not measured, because restate-server is not" in capsys.readouterr().err
    page = manual.tables([built]).partition("## README")[0]
    assert page.count(" (1.0\N{EN DASH}3.0) | | | | |\n") == len(scenarios.UNITS)


@pytest.mark.slow
@pytest.mark.parametrize("name", scenarios.VARIANTS)
def test_installed_system_keeps_its_balances_through_a_kill(tmp_path, name):
    if reason := scenarios.obstacle(scenarios.VARIANTS[name]):
        pytest.skip(reason)  # only `make bench` installs the other systems
    values = scenarios.take_turn(name, tmp_path / name, seconds=0.1)
    lacking = set() if name in ("client", "postgres") else BLOCKING_ROWS
    assert {row for row, value in values.items() if value > 0} == scenarios.UNITS.keys() - lacking


@pytest.mark.slow
@pytest.mark.parametrize("name", ["baseline", "tls", "large_baseline"])
def test_other_case_of_a_client_keeps_its_balances(tmp_path, name):
    values = scenarios.take_turn(name, tmp_path / name, seconds=0.1, calls_only=True)
    assert values.keys() == {"write", "read", "many_keys", "reads", *BLOCKING_ROWS}
    assert all(values.values())
