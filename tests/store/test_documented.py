"""Each documented recipe runs on three processes and keeps working when they are killed."""

import asyncio
import contextlib
import json
import sys
import textwrap
from asyncio.subprocess import PIPE
from unittest.mock import patch

import pytest

from tests.harness.async_processes import async_process
from tests.manual.pages import stated_output
from tests.participant.helpers import Ports
from tests.store.documented import RECIPES
from tests.store.virtual import in_virtual_time
from tests.support.documents import examples
from tests.support.patience import PATIENCE


@pytest.fixture
def members():
    ports = Ports()
    yield {name: ports.take() for name in "abc"}
    ports.close()


@pytest.mark.slow
def test_documented_recipes_survive_process_kills(tmp_path, members):
    """All of them at once, on the same three processes."""
    assert len(RECIPES) == 12
    assert max(len(source.splitlines()) for source in RECIPES.values()) <= 10
    sources = json.dumps({name: each.replace("ttl=10", "ttl=1") for name, each in RECIPES.items()})
    processes = {}
    waits_for = {}
    stack = contextlib.AsyncExitStack()

    async def start(name):
        command = [sys.executable, "-m", "tests.store.hosted", name, json.dumps(members)]
        starting = async_process([*command, tmp_path / name, sources], stdout=PIPE)
        processes[name] = await stack.enter_async_context(starting)

    async def goes_on(name):
        """Wait until the process has run each recipe twice more."""
        left = waits_for[name] = dict.fromkeys(RECIPES, 2)
        while left:
            line = await processes[name].stdout.readline()
            assert line, f"{name} has ended"
            done = line.decode().strip()
            if done in left:
                left[done] -= 1
                if not left[done]:
                    del left[done]

    async def all_of(step):
        async with asyncio.TaskGroup() as group:
            for name in "abc":
                group.create_task(step(name))

    async def main():
        try:
            async with stack, asyncio.timeout(PATIENCE):
                await all_of(start)
                await all_of(goes_on)
                for name in "ab":
                    processes[name].kill()
                    await processes[name].wait()
                    await start(name)
                    await all_of(goes_on)
        except TimeoutError:
            pytest.fail(f"these were not done: {waits_for}")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("group", "expected"),
    [(examples("more-locks"), [()] * 2), (examples("more-queues"), [("ada@example.org",)])],
    ids=["locks", "queues"],
)
@in_virtual_time
async def test_examples_of_the_topic_pages_run(cluster, group, expected, capsys):
    calls = []

    async def work(*arguments, **_):
        calls.append(arguments)

    async def call(function):  # virtual time cannot wait for a thread
        function()

    for source in group.values():
        names = {"store": cluster.process(), "name": "a"}
        names |= dict.fromkeys(("work", "send"), work)
        exec(f"async def example():\n{textwrap.indent(source, '    ')}", names)
        with patch("asyncio.to_thread", call):
            await names["example"]()
        assert capsys.readouterr().out.endswith(stated_output(source))
    assert calls == expected
