"""The status, the metrics and an alert name the members that hold a declared version back."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from clusterconsensus.admin import Admin
from clusterconsensus.cli.main import main as command_line
from clusterconsensus.monitoring.health import findings
from clusterconsensus.monitoring.prometheus import ParticipantCollector
from tests.monitoring.alerts import Alerts
from tests.participant.helpers import STEADY, Book, cluster, run
from tests.support.patience import until


class Second(Book):
    __state_version__ = 2


def scraped(member):
    registry = CollectorRegistry()
    registry.register(ParticipantCollector(member))
    return generate_latest(registry).decode()


def alerts_after(seconds, member):
    alerts = Alerts()
    for time in (0.0, seconds):
        alerts.take(time, [scraped(member)])
    return [name for name, _ in alerts.sent if name == "VersionHeldBack"]


@pytest.mark.slow
def test_member_that_holds_the_version_back_is_named_until_it_is_updated(tmp_path, capsys):
    async def main():
        async with cluster(tmp_path, "abc", settings=STEADY) as members:
            a = members["a"]
            await a.submit(["x", 1])
            assert (a.status().state_version, a.status().version_held_back_by) == (1, {})
            await members.stop("b")
            await members.start("b", state=Second())
            await until(lambda: a.status().version_held_back_by == {"a": 1, "c": 1})
            assert members["b"].status().declared_version == 2
            texts = [each.text for each in findings(a.status())]
            assert texts[-1].startswith("c holds the state at version 1: it declares version 1")
            assert 'holder="c"' in scraped(a)
            assert (alerts_after(600.0, a), alerts_after(1800.0, a)) == (
                [],
                ["VersionHeldBack"],
            )
            await members.stop("c")
            await until(lambda: a.status().version_held_back_by == {"a": 1, "c": 0})
            await members.start("c", state=Second())
            await members.stop("a")
            a = await members.start("a", state=Second())
            await until(lambda: a.status().state_version == 2)
            assert not alerts_after(1800.0, await members.has_master())
            assert 'server_state_version{cluster="shop",member="a"} 2.0' in scraped(a)
            async with Admin(a, address="127.0.0.1:0") as admin:
                await asyncio.to_thread(command_line, ["status", "--address", str(admin.address)])

    run(main())
    assert "version 2 of the state is in force" in capsys.readouterr().out
