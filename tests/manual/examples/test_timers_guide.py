"""The manual's classes with timers run, and deploy one after another as it describes."""

import textwrap
from datetime import datetime

import pytest

from clusterconsensus import Index, Machine, Table, timer
from clusterconsensus.testing import with_context
from tests.machine.deploys import deploy
from tests.participant import helpers
from tests.support.documents import example
from tests.support.patience import until


def defined(source, name="Seats"):
    names = {
        "Index": Index,
        "Machine": Machine,
        "Table": Table,
        "timer": timer,
        "__name__": __name__,
    }
    exec(source, names)
    return names[name]


def with_method(source, method):
    """Return the source of a class in which one method is replaced."""
    method = textwrap.indent(textwrap.dedent(method).strip(), "    ")
    start = source.index(method.splitlines()[0])
    return source[:start] + method + source[source.index("\n\n", start) :]


def test_nightly_example_resets_once_at_midnight_and_once_after_an_outage():
    quotas = defined(example("timers/nightly"), "Quotas")()

    def resets_at(moment):
        quotas.used["ada"] = 1
        with_context(quotas.reset, time=datetime.fromisoformat(f"2027-01-{moment}Z").timestamp())()
        return not quotas.used

    moments = [
        "04T09:00",
        "04T23:59:59",
        "05T00:00",
        "05T00:01",
        "09T12:00",
        "09T12:01",
        "10T00:00",
    ]
    assert list(filter(resets_at, moments)) == ["04T09:00", "05T00:00", "09T12:00", "10T00:00"]


@pytest.mark.slow
def test_backlog_example_releases_every_expired_hold(tmp_path):
    holds = defined(example("timers/backlog"), "Holds")

    async def main():
        async with helpers.cluster(tmp_path, "a", state=holds()) as members:
            member = members["a"]
            await member.call(holds.hold, 0, 3600)
            await member.submit_all([["hold", [seat, 0], {}] for seat in range(1, 251)])
            await until(lambda: len(member.state.held_until) == 1)
            found = member.status().timers["release"]
            assert (found.calls, found.failures) == (3, 0)

    helpers.run(main())


@pytest.mark.slow
def test_timer_is_added_edited_and_removed_without_a_divergence(tmp_path):
    original = example("classes/class-seats")
    announce = """
    def announce(self, text: str, seconds: float) -> None:
        self.notices[text] = self.context.time + seconds
"""
    before = original.partition("\n")[2] + announce
    added = example("timers/added").replace("    ...  # as before\n", before)
    edited = with_method(added, example("timers/edited")).replace(" version=2", " version=3", 1)
    stopped = with_method(edited, example("timers/stopped")).replace(" version=3", " version=4", 1)
    removed = stopped[: stopped.index("    def outdated")].replace(
        "=4)", "=5, oldest_version=4)", 1
    )
    first = defined(original)

    async def main():
        async with helpers.cluster(tmp_path) as members:

            async def call(name, *arguments):
                await members["a"].submit([name, list(arguments), {}])

            async def roll_out(source):
                kind = defined(source)
                for name in "abc":
                    await call("hold", 0, -100)  # the timer runs during the deploy
                    await deploy(members, name, kind())
                await until(lambda: members["a"].status().state_version == kind.__state_version__)
                await members["a"].read(vars)
                assert not any(each.status().divergences for each in members.running.values())
                return members["a"].state

            await members.form("a", state=first())
            for name in "bc":
                await members.start(name, state=first())
                await members["a"].add_participant(members.member(name))

            state = await roll_out(added)
            await call("announce", "old", 0)
            await until(lambda: not state.notices and not state.held_until)

            state = await roll_out(edited)
            await call("hold", 1, -1)
            await call("hold", 2, -61)
            await until(lambda: state.held_until.keys() == {1})

            state = await roll_out(stopped)
            await call("announce", "kept", 0)
            await call("forget")
            assert "kept" in state.notices
            for member in members.running.values():
                await member.read(vars)
                await member.snapshot()

            await roll_out(removed)
            assert members["a"].status().timers.keys() == {"sweep"}

    helpers.run(main())
