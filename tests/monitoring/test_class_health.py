"""A class's calls are counted, and its stuck timers and outboxes have findings and alerts."""

import asyncio
import shutil
import uuid
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, generate_latest

from clusterconsensus import ConsensusError, Machine, Role, timer
from clusterconsensus.cli.main import main as command_line
from clusterconsensus.monitoring.health import findings
from clusterconsensus.monitoring.prometheus import ParticipantCollector
from clusterconsensus.runtime.monitors import determinism_monitor, loop_monitor
from clusterconsensus.runtime.status import MethodStatistics, OutboxStatistics
from tests.machine.alarms import Alarm, simulated, statistics, submit, trust_calls
from tests.machine.deploys import LOG_ONLY
from tests.monitoring.alerts import Alerts
from tests.monitoring.shops import Shop, sell, shops
from tests.participant import helpers
from tests.support.patience import PATIENCE, until


def scraped(status):
    registry = CollectorRegistry()
    registry.register(ParticipantCollector(SimpleNamespace(status=lambda: status)))
    return generate_latest(registry).decode()


def problems(status):
    """Return the alerts that fire if nothing changes, and the texts of the findings."""
    alerts = Alerts()
    for time in (0.0, 60.0):
        alerts.take(time, [scraped(status)])
    names = sorted(name for name, _ in alerts.sent if name != "ClusterHasNoMaster")
    return names, [each.text for each in findings(status)]


@pytest.mark.essential
def test_calls_are_counted_by_method_and_outcome_but_not_in_a_replay(tmp_path):
    async def main():
        async with helpers.cluster(tmp_path, "a", state=Shop(), settings=LOG_ONLY) as members:
            member = members["a"]
            await sell(member, "apple", "apple", "apple", "plum", "plum", "pear")
            await member.read(Shop.size)
            for change in (["unknown", [], {}], ["sell", [], {}], ["_private", [], {}], 7):
                with pytest.raises(ConsensusError):
                    await member.submit(change)
            status = member.status()
            unused = MethodStatistics(calls=0, refusals=0, exceptions=0)
            sold = MethodStatistics(calls=6, refusals=2, exceptions=1)
            assert status.state_class == "Shop"
            assert status.methods == {"close": unused, "sell": sold, "sweep": unused}
            assert 'exceptions_total{cluster="shop",member="a",method="sell"} 1.0' in scraped(
                status
            )

            await members.stop("a")
            member = await members.start("a", state=Shop())
            await sell(member, "apple")
            await member.call(Shop.size)
            once = MethodStatistics(calls=1, refusals=0, exceptions=0)
            assert (member.status().methods["sell"], member.status().methods["size"]) == (
                once,
                once,
            )

    helpers.run(main())


def test_condition_of_a_timer_is_listed_only_once_it_has_been_called(tmp_path):
    class Clock(Machine):
        def is_late(self, now: float) -> bool:
            return False

        @timer(when=is_late)
        def ring(self) -> None:
            pass

    async def main():
        async with helpers.cluster(tmp_path, "a", state=Clock()) as members:
            assert set(members["a"].status().methods) == {"ring"}
            await members["a"].call(Clock.is_late, 0.0)
            assert members["a"].status().methods["is_late"] == MethodStatistics(1, 0, 0)

    helpers.run(main())


@pytest.mark.slow
def test_last_calls_before_a_crash_are_not_counted_again(tmp_path):
    async def main():
        async with shops(tmp_path) as (members, _):
            await sell(members["a"], "pear")
            await until(lambda: members["b"].status().methods["sell"].exceptions)
            shutil.copytree(tmp_path / "b", tmp_path / "crashed")
            await members.stop("b")
            shutil.rmtree(tmp_path / "b")
            (tmp_path / "crashed").rename(tmp_path / "b")
            member = await members.start("b", state=Shop())
            await sell(member, "apple")
            await member.read(Shop.size)
            assert member.status().methods["sell"] == MethodStatistics(1, 0, 0)

    helpers.run(main())


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    async def main():
        async with helpers.cluster(tmp_path_factory.mktemp("class"), "a") as members:
            await members["a"].submit(["x", 1])
            return members["a"].status()

    return helpers.run(main())


def test_custom_state_reports_no_class(healthy):
    assert (healthy.state_class, healthy.methods) == ("", {})


def with_outbox(status, **fields):
    outbox = OutboxStatistics(**{"pending": 100_000, "has_handler": True, **fields})
    return replace(status, outboxes={"unpaid": outbox})


def test_moving_backlog_with_some_failures_is_no_problem(healthy):
    status = with_outbox(healthy, performed=900, failures=30, oldest_seconds=60.0)
    assert problems(status) == ([], [])


def test_stuck_outbox_is_reported_without_its_key(healthy):
    problem = "its last attempt raised TimeoutError"
    status = with_outbox(healthy, oldest_seconds=61.0, oldest="'alice'", problem=problem)
    alerts, [text] = problems(status)
    assert alerts == ["OutboxStuck"]
    assert text.startswith("a: the outbox unpaid has been stuck at one item for")
    assert problem in text
    assert "alice" not in text + scraped(status)


@pytest.mark.parametrize(
    ("role", "priority", "is_reported"),
    [(Role.MASTER, 0, True), (Role.FOLLOWER, 1, True), (Role.FOLLOWER, 0, False)],
)
def test_missing_handler_is_reported_if_the_member_may_lead(healthy, role, priority, is_reported):
    seats = tuple(replace(seat, priority=priority) for seat in healthy.members)
    status = with_outbox(replace(healthy, role=role, members=seats), has_handler=False, pending=0)
    alerts, texts = problems(status)
    assert alerts == ["OutboxHasNoHandler"] * is_reported
    assert ["the outbox unpaid has no handler" in text for text in texts] == [True] * is_reported


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        pytest.param("body", "its method raised KeyError", marks=pytest.mark.essential),
        pytest.param("condition", "its condition raised KeyError", marks=pytest.mark.slow),
        pytest.param("stays", "it is still due after its call", marks=pytest.mark.slow),
    ],
)
def test_timer_is_reported_only_while_it_keeps_failing(fault, problem, monkeypatch):
    trust_calls(monkeypatch, 0)

    async def scenario(cluster):
        master = cluster.machines["a"]
        await submit(master, "set", 0, fault)
        assert await cluster.until(lambda: statistics(master).failures == 5, 10)
        assert problems(master.participant.status()) == ([], [])
        assert await cluster.until(lambda: statistics(master).failures == 6, 10)
        alerts, [text] = problems(master.participant.status())
        assert alerts == ["TimerKeepsFailing"]
        assert text.startswith(f"a: the timer ring keeps failing: {problem}")
        assert "in the body" not in text
        assert "in the condition" not in text
        await submit(master, "set", 3600)
        await asyncio.sleep(0.3)
        assert problems(master.participant.status()) == ([], [])

    simulated(scenario, names="a")


def test_periodic_timer_that_raises_in_every_call_is_reported_until_one_succeeds():
    class Periodic(Alarm, atomic_since=None):
        @timer(when=Alarm.is_due)
        def ring(self) -> None:
            self.due_at = self.context.time + 0.35
            if self.fault:
                raise KeyError("after the condition was cleared")

    async def scenario(cluster):
        master = cluster.machines["a"]
        await submit(master, "set", 0, "body")
        await asyncio.sleep(3)
        assert problems(master.participant.status())[0] == ["TimerKeepsFailing"]
        await submit(master, "set", 0)
        await asyncio.sleep(0.5)
        assert problems(master.participant.status()) == ([], [])

    simulated(scenario, Periodic, "a")


@pytest.mark.slow
def test_status_of_a_follower_names_the_failing_timer_of_the_master(tmp_path, capsys):
    async def main():
        async with shops(tmp_path) as (members, addresses):
            await members["b"].call(Shop.close, "secret")
            await until(lambda: findings(members["a"].status()))
            await asyncio.to_thread(command_line, ["status", "--address", addresses["c"]])
            await members["a"].transfer_master("b")
            await until(lambda: not members["a"].status().timers["sweep"].consecutive_failures)

    helpers.run(main())
    printed = capsys.readouterr().out
    assert "a: the timer sweep keeps failing: its method raised KeyError" in printed
    assert "secret" not in printed


class Tickets(Machine):
    def _new_id(self) -> str:
        return uuid.uuid4().hex

    def issue(self) -> None:
        self._new_id()

    def reissue(self) -> None:
        self._new_id()

    def sound(self) -> None:
        self.context.uuid()


@pytest.mark.essential
def test_each_nondeterministic_method_is_a_finding(tmp_path, monkeypatch):
    monkeypatch.setattr(determinism_monitor, "LIMIT_SECONDS", PATIENCE)

    async def main():
        async with helpers.cluster(tmp_path, "a", state=Tickets()) as members:
            member = members["a"]
            await member.call(Tickets.sound)
            assert findings(member.status()) == []
            await member.call(Tickets.issue)
            await member.call(Tickets.reissue)
            return [each.text for each in findings(member.status())]

    for name, text in zip(("issue", "reissue"), helpers.run(main()), strict=True):
        assert text.startswith(f"a: the method {name} is not deterministic: it calls uuid.uuid4")
        assert "test_class_health.py:" in text
        assert "Use self.context.uuid()" in text


@pytest.mark.essential
def test_method_that_blocks_its_member_is_a_finding_for_a_while(tmp_path, monkeypatch):
    monkeypatch.setattr(loop_monitor, "MIN_DELAY_SECONDS", 0)
    monkeypatch.setattr(loop_monitor, "MIN_DELAY_ELECTION_TIMEOUTS", 0)
    monkeypatch.setattr(loop_monitor, "MIN_CPU_SHARE", 0)

    async def main():
        async with helpers.cluster(tmp_path, "a", state=Shop()) as members:
            member = members["a"]
            await sell(member, "apple")
            [finding] = findings(member.status())
            assert finding.text.startswith("a: the method sell is slow, because a call blocked")
            await member.submit_all([["sell", ["apple"], {}], ["size", [], {}]])
            assert ["a batch" in each.text for each in findings(member.status())] == [True, True]
            monkeypatch.setattr(loop_monitor, "REMEMBERED_SECONDS", 0)
            assert findings(member.status()) == []

    helpers.run(main())


def test_method_is_not_blamed_for_a_suspension_of_its_process():
    monitor = loop_monitor.LoopMonitor(Mock(), lambda: 0.0, 1.0, "Shop", lambda: 100.0)
    monitor.on_slice(3.0, 1, "sell", cpu_before=99.99)
    monitor.on_slice(0.5, 2, "report", cpu_before=99.9)
    assert (monitor.slowness("sell"), "blocked" in monitor.slowness("report")) == ("", True)
