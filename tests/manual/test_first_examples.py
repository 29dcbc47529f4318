"""Both forms of the first example of each recipe's guide print what their comments state."""

import asyncio

import pytest

from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.manual.pages import Page, stated_output
from tests.support.documents import PAGES, read, tabs
from tests.support.patience import PATIENCE

FIRST = {
    "keys": tabs("keys"),
    "locks": tabs("locks"),
    "maps": tabs("maps"),
    "queues": tabs("queues"),
    "schedules": tabs("schedules"),
}
OVERDUE = ".schedules/report", '{"rule": "0 3 * * * Europe/Berlin"}'


def without_waiting(source):
    """Shorten the queue's delay, and leave the schedule's loop after one tick."""
    return source.replace("delay=60", "delay=0.01") + "    break\n" * ("for tick" in source)


@pytest.mark.parametrize("guide", FIRST)
def test_blocking_form_prints_the_stated_output(guide, capsys):
    source, _ = FIRST[guide]
    with BlockingTemporaryStore() as store:
        store.put(*OVERDUE)
        exec(without_waiting(source), {"store": store})
    assert capsys.readouterr().out == stated_output(source) != ""


@pytest.mark.parametrize("guide", FIRST)
def test_async_form_prints_the_stated_output(guide, capsys):
    async def main():
        async with asyncio.timeout(PATIENCE), TemporaryStore() as store:
            await store.put(*OVERDUE)
            await Page(guide, None).execute(without_waiting(source), store=store)

    _, source = FIRST[guide]
    asyncio.run(main())
    assert capsys.readouterr().out == stated_output(source) != ""


def test_both_forms_of_the_election_print_the_leader_and_pass_its_token(capsys):
    blocking, asynchronous = tabs("election")
    tokens = []

    async def run_jobs(fence):
        tokens.append(fence)

    async def main():
        async with asyncio.timeout(PATIENCE), TemporaryStore() as store:
            await Page("election", None).execute(asynchronous, store=store, run_jobs=run_jobs)

    with BlockingTemporaryStore() as store:
        exec(blocking, {"store": store, "run_jobs": lambda fence: tokens.append(fence)})
    asyncio.run(main())
    assert capsys.readouterr().out == stated_output(blocking + asynchronous) == "b'host-a'\n" * 2
    assert [token > 0 for token in tokens] == [True, True]


def test_every_guide_has_both_forms_unless_only_one_exists():
    """A guide that shows only settings, commands or one interface has a comment that says so."""
    folders = ("classes", "store", "web", "jobs", "celery", "django")
    guides = {path: read(path) for path in PAGES if path.parent.name in folders}
    assert guides
    for path, text in guides.items():
        assert ('=== "Async"' in text) != ("<!-- one form -->" in text), path
