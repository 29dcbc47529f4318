"""Both forms of the first example of each recipe's guide print what their comments state."""

import asyncio
import re

import pytest

from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.documents import DOCS, ROOT, read
from tests.manual.pages import Page, stated_output, tabs
from tests.patience import PATIENCE

GUIDES = ["keys.md", "locks.md", "maps.md", "queues.md", "schedules.md"]
ONE_FORM = {"celery.md", "django.md", "etcd.md", "lock-command.md", "simulation.md", "threads.md"}
"""These guides begin with settings or a command, or describe the blocking interface itself."""
OVERDUE = ".schedules/report", '{"rule": "0 3 * * * Europe/Berlin"}'


def without_waiting(source):
    """Shorten the queue's delay, and leave the schedule's loop after one tick."""
    return source.replace("delay=60", "delay=0.01") + "    break\n" * ("for tick" in source)


@pytest.mark.parametrize("guide", GUIDES)
def test_blocking_form_prints_the_stated_output(guide, capsys):
    source, _ = tabs(f"docs/{guide}")
    with BlockingTemporaryStore() as store:
        store.put(*OVERDUE)
        exec(without_waiting(source), {"store": store})
    assert capsys.readouterr().out == stated_output(source) != ""


@pytest.mark.parametrize("guide", GUIDES)
def test_async_form_prints_the_stated_output(guide, capsys):
    async def main():
        async with asyncio.timeout(PATIENCE), TemporaryStore() as store:
            await store.put(*OVERDUE)
            await Page(f"docs/{guide}", None).execute(without_waiting(source), store=store)

    _, source = tabs(f"docs/{guide}")
    asyncio.run(main())
    assert capsys.readouterr().out == stated_output(source) != ""


def test_both_forms_of_the_election_print_the_leader_and_pass_its_token(capsys):
    blocking, asynchronous = tabs("docs/locks.md", "Leader election")
    tokens = []

    async def run_jobs(fence):
        tokens.append(fence)

    async def main():
        async with asyncio.timeout(PATIENCE), TemporaryStore() as store:
            await Page("docs/locks.md", None).execute(asynchronous, store=store, run_jobs=run_jobs)

    with BlockingTemporaryStore() as store:
        exec(blocking, {"store": store, "run_jobs": lambda fence: tokens.append(fence)})
    asyncio.run(main())
    assert capsys.readouterr().out == stated_output(blocking + asynchronous) == "b'host-a'\n" * 2
    assert [token > 0 for token in tokens] == [True, True]


def test_every_guide_has_both_forms_unless_only_one_exists():
    guides = read(ROOT / "mkdocs.yml").partition("- Guides:")[2].partition("- Operating:")[0]
    pages = re.findall(r"(\S+\.md)", guides)
    assert {page for page in pages if '=== "Async"' not in read(DOCS / page)} == ONE_FORM
