"""An embedded store, seen through the admin listener, the ``store`` command and the page."""

import asyncio
import contextlib
import json
import os
from contextlib import asynccontextmanager, closing
from urllib.parse import quote

import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.calls.listings import MAX_ROWS, display
from clusterconsensus.cli import main as cli
from clusterconsensus.store import LeaseLostError, Store
from tests.admin.browser import CUT_OFF, browser, needs_browser, until_shown
from tests.admin.helpers import get
from tests.participant.helpers import Ports, run
from tests.support.patience import PATIENCE

QUEUE = "jobs-tasks:default"
MARKUP = "<img src=x>[red]\x1b[2J\u202e"
ESCAPED = "<img src=x>[red]\\x1b[2J\\u202e"


@asynccontextmanager
async def serving(directory, shared=False):
    """Yield a store with one dead letter, and its admin and probe addresses."""
    with closing(Ports()) as ports:
        address, probes = ports.take(), ports.take()
        options = {"members": {"a": ports.take()}, "directory": directory / "a"}

        def admin(member):
            return Admin(member, address=address, probe_address=probes)

        if shared:
            async with Store("a", shared=True, beside=admin, **options) as store:
                yield await with_dead_letter(store), address, probes
        else:
            async with Store("a", **options) as store, admin(store):
                yield await with_dead_letter(store), address, probes


async def with_dead_letter(store):
    queue = store.queue("mail", max_tries=1)
    await queue.put(MARKUP)
    await queue.put("fine")
    with pytest.raises(KeyError):
        async with queue.take():
            raise KeyError(MARKUP[:11])
    async with queue.take():
        return store


async def command(address, *arguments):
    return await asyncio.to_thread(cli, ["store", *arguments, "--address", address])


async def until_nothing_overflows(page):
    deadline = asyncio.get_running_loop().time() + PATIENCE
    while cut_off := await page.evaluate(CUT_OFF):
        assert asyncio.get_running_loop().time() < deadline, cut_off
        await asyncio.sleep(0.05)


@pytest.mark.slow
def test_command_removes_only_the_named_schedule(tmp_path, capsys):
    async def main():
        async with serving(tmp_path) as (store, address, _):
            for name in ("report", "report/daily", MARKUP):
                async with store.schedule(name, every=0.01).claim():
                    pass
            assert await command(address, "remove-schedule", "report") == 0
            assert await command(address, "remove-schedule", MARKUP) == 0
            assert f"removed schedule '{ESCAPED}'" in capsys.readouterr().out
            assert await command(address, "remove-schedule", "report") == 1
            assert "there is no schedule 'report'\n  'store schedules'" in capsys.readouterr().err
            assert await command(address, "remove-schedule", "report", "--json") == 1
            assert json.loads(capsys.readouterr().out)["removed"] is False
            assert await command(address, "schedules", "--json") == 0
            rows = json.loads(capsys.readouterr().out)["rows"]
            assert [row["name"] for row in rows] == ["report/daily"]

    run(main())


@pytest.mark.slow
def test_commands_cancel_an_entry_and_clear_a_queue(tmp_path, capsys):
    async def main():
        async with serving(tmp_path) as (store, address, _):
            queue = store.queue("mail")
            ids = [await queue.put("x", delay=delay) for delay in (0, 600, 0, 600)]
            assert await command(address, "cancel", "mail", ids[0]) == 0
            assert await command(address, "cancel", "mail", ids[1], "--json") == 0
            text, _, result = capsys.readouterr().out.partition("\n")
            assert text == "cancelled 1 entry of queue 'mail'"
            assert json.loads(result) == {"cancelled": 1}
            assert await command(address, "cancel", "mail", MARKUP) == 1
            assert f"has no waiting entry '{ESCAPED}'" in capsys.readouterr().err
            assert await command(address, "clear", "mail") == 0
            assert "cancelled 2 entries" in capsys.readouterr().out
            assert await command(address, "clear", "mail") == 1
            assert await command(address, "clear", "mail/dead") == 2
            assert (await queue.size(), len(await queue.dead())) == (0, 1)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
def test_commands_list_break_and_requeue(tmp_path, capsys, shared):
    async def main():
        async with serving(tmp_path, shared) as (store, address, _):
            lock = store.lock(MARKUP)
            await lock.acquire()
            await store.lock(b"\xff +&%41").acquire()
            assert await command(address, "overview") == 0
            out = capsys.readouterr().out
            for text in (ESCAPED, f":{os.getpid()}", "mail", "2.0 GiB quota", "no leaders"):
                assert text in out
            assert "\x1b" not in out

            assert await command(address, "locks", "--limit", "1") == 0
            cursor = capsys.readouterr().err.split()[-1]
            for option in (("--cursor", cursor), ("--prefix", "\udcff +&%4")):
                assert await command(address, "locks", "--json", *option) == 0
                [row] = json.loads(capsys.readouterr().out)["rows"]
                assert row["name"] == "\\xff +&%41"
            assert await command(address, "locks", "--cursor", "nonsense") == 2

            assert await command(address, "break-lock", MARKUP) == 0
            assert f"{ESCAPED}', which {store.internals.owner_name} held" in capsys.readouterr().out
            with pytest.raises(LeaseLostError):
                async with lock.holding():
                    await asyncio.Event().wait()
            assert await command(address, "break-lock", MARKUP) == 1
            assert "pass their kind as --kind" in capsys.readouterr().err

            assert await command(address, "dead-letters", "mail") == 0
            assert ESCAPED in capsys.readouterr().out
            assert await command(address, "dead-letters", "mial") == 0
            assert "in queue 'mial'; 'store queues' shows" in capsys.readouterr().out
            assert await command(address, "requeue", "mail") == 0
            assert await store.queue("mail").size() == 1
            assert await command(address, "requeue", "mail") == 1
            assert await command(address, "requeue", "mail/dead") == 2

            queue = store.queue("bad", max_tries=1)
            ids = [await queue.put("x") for _ in range(4)]
            for _ in ids:
                with contextlib.suppress(ValueError):
                    async with queue.take():
                        raise ValueError(MARKUP)
            capsys.readouterr()
            assert await command(address, "dead-letters", "bad", "--limit=1") == 0
            listing = capsys.readouterr().out
            assert all(each in listing for each in (ids[0], ESCAPED, store.internals.owner_name))
            assert await command(address, "requeue", "bad", ids[0]) == 0
            assert await command(address, "discard", "bad", ids[1]) == 0
            assert await command(address, "discard", "bad", ids[1]) == 1
            assert await command(address, "discard", "bad", "--all") == 0
            assert "discarded 2 dead letters" in capsys.readouterr().out
            assert (await queue.size(), await queue.dead()) == (1, [])

    run(main())


@pytest.mark.slow
def test_only_a_local_listing_works_without_a_majority(tmp_path, capsys):
    async def main(members):
        a, b = (Store(name, members=members, directory=tmp_path / name) for name in members)
        async with a, Admin(a, address="127.0.0.1:0") as admin:
            async with b:
                await a.queue("mail").put("x")
                assert await a.queue("mail").size() == 1
            assert await command(admin.address, "queues", "--cluster=store", "--timeout=0.2") == 3
            advice = capsys.readouterr().err
            assert "--local" in advice
            assert "run 'status'" in advice
            assert await command(admin.address, "queues", "--local") == 0
            assert "mail" in capsys.readouterr().out

    with closing(Ports()) as ports:
        run(main({name: ports.take() for name in "ab"}))


def test_invalid_requests_are_rejected(tmp_path):
    async def main():
        async with serving(tmp_path) as (_, address, _):
            for path, reason in {
                "keys": "no listing",
                "locks?limit=1001": "1 to 1000",
                "locks?limit=x": "limit",
                "locks?limit=1.000": "such as 10000 or 10_000",
                "locks?limt=1": "limt",
                "locks?cursor=abc.1": "cursor",
                "leases?cursor=ab.1": "cursor",
                "leases?prefix=a": "prefix",
            }.items():
                status, text = await get(address, f"store/{path}")
                assert (status, reason in text) == (422, True), text

    run(main())


def test_status_warns_of_dead_letters_without_failing(tmp_path, capsys):
    async def main():
        async with serving(tmp_path) as (_, address, _):
            assert await asyncio.to_thread(cli, ["status", "--address", address]) == 0

    run(main())
    out = capsys.readouterr().out
    assert "dead letters in queue 'mail'" in out
    assert "`store discard QUEUE --all`" in " ".join(out.split())
    assert "all is well" not in out


def test_status_names_the_queue_with_the_most_dead_letters_first(tmp_path, capsys):
    async def main():
        async with serving(tmp_path) as (store, address, _):
            for name in "abzz":
                await bury(store, name, "x")
            await asyncio.to_thread(cli, ["status", "--address", address])

    run(main())
    assert "dead letters in queues 'z', 'a', 'b' and 1 more" in capsys.readouterr().out


def test_probe_address_reveals_no_names(tmp_path):
    async def main():
        async with serving(tmp_path) as (store, address, probes), store.lock("job"):
            for where, name in ((address, "mail"), (probes, "(other)")):
                _, text = await get(where, "metrics")
                assert f'dead_letters{{cluster="store",member="a",queue="{name}"}} 1.0' in text
                assert 'store_lock_contenders{cluster="store",member="a"} 1.0' in text
            assert "mail" not in text
            assert (await get(probes, "store/locks"))[0] == 404

    run(main())


@pytest.mark.slow
@needs_browser
def test_page_shows_pages_and_filters_the_store(tmp_path):
    async def main():
        async with serving(tmp_path) as (store, address, _), browser(tmp_path / "b") as page:
            for name in (MARKUP, "A" * 5000, *(f"job-{n}" for n in range(9))):
                await store.lock(name, value=MARKUP, ttl=600).acquire()
            await page.open(f"http://{address}/")
            await until_shown(page, "#locks", ESCAPED, f":{os.getpid()}", without="job-8")
            await until_shown(page, "#queues", "mail")
            await until_shown(page, "header", "Needs attention", "dead letters in queue 'mail'")
            await until_shown(page, "#dead-letters", ESCAPED, f"KeyError: '{MARKUP[:11]}'")
            tops = "['#queues', '#locks', '#charts'].map(x => document.querySelector(x).offsetTop)"
            queues, locks, charts = await page.evaluate(tops)
            assert queues < locks < charts
            await until_shown(page, "#leases", "lock/job-")
            await until_shown(page, "#store-quota", "0 % of 2.0 GiB")
            assert await page.evaluate("document.images.length") == 0
            for width in (1280, 768, 390):
                await page.resize(width, 900)
                await until_nothing_overflows(page)
            await page.evaluate("document.querySelector('#locks .next').click()")
            await until_shown(page, "#locks", "job-8", "Page 2", without="job-7")
            await page.evaluate("document.getElementById('prefix').focus()")
            await page.ask("Input.insertText", text="job-3")
            await until_shown(page, "#locks", "job-3", without="job-4")
            assert await command(address, "break-lock", "job-3") == 0
            await until_shown(page, "#locks", "No name matches")
            await store.queue("mail").revive()
            await until_shown(page, "header", "All is well", without="dead letters")
            await page.ask("Page.reload")
            await until_shown(page, "#store", "mail", without="Last error")
            assert not page.complaints

    asyncio.run(asyncio.wait_for(main(), 140))


def ticket(digit, name):
    return json.dumps({"id": digit * 32, "path": name})


async def fail_task(store, name):
    queue = store.queue(QUEUE, max_tries=1)
    id = await queue.put(ticket("f", name))
    with contextlib.suppress(KeyError):
        async with queue.take():
            raise KeyError("customer")
    return id


def test_command_shows_the_task_of_a_dead_letter(tmp_path, capsys):
    async def main():
        async with serving(tmp_path) as (store, address, _):
            id = await fail_task(store, MARKUP)
            assert await command(address, "dead-letters", QUEUE) == 0
            assert f"{id}  task {ESCAPED}, id {'f' * 32}" in capsys.readouterr().out
            assert await command(address, "dead-letters", QUEUE, "--json") == 0
            [row] = json.loads(capsys.readouterr().out)["rows"]
            assert (row["name"], row["task_name"], row["task_id"]) == (id, ESCAPED, "f" * 32)

    run(main())


@pytest.mark.slow
@needs_browser
def test_page_shows_running_jobs_and_failed_tasks(tmp_path):
    async def main():
        async with serving(tmp_path) as (store, address, _), browser(tmp_path / "b") as page:
            id, queue = await fail_task(store, "shop.export"), store.queue(QUEUE, ttl=600)
            await queue.put_many([ticket("a", "shop.resize"), ticket("b", MARKUP + "W" * 300)])
            await store.queue("videos").put_many(f"clip-{n}" for n in range(9))
            await page.open(f"http://{address}/")
            await until_shown(page, "#dead-letters", "shop.export", "f" * 32, id, without='"path"')
            await until_shown(page, "#running", "No job is running")
            async with contextlib.AsyncExitStack() as jobs:
                for each in [queue] * 2 + [store.queue("videos", ttl=600)] * 9:
                    await jobs.enter_async_context(each.take())
                texts = "shop.resize", "a" * 32, ESCAPED, QUEUE, store.internals.owner_name
                await until_shown(page, "#running", *texts, "clip-7", without="clip-8")
                assert await page.evaluate("document.images.length") == 0
                for width in (1280, 768, 390):
                    await page.resize(width, 900)
                    await until_nothing_overflows(page)
                await page.evaluate("document.querySelector('#running .next').click()")
                await until_shown(page, "#running", "clip-8", without="clip-7")
                await page.evaluate("document.querySelector('#running .previous').click()")
            await until_shown(page, "#running", "No job is running")
            assert not page.complaints

    asyncio.run(asyncio.wait_for(main(), 140))


ODD_QUEUES = ("a\tb", "é" * 200, "é" * 199 + "è", "w" * 40_000, "x/y", "x")


async def bury(store, name, value):
    queue = store.queue(name, max_tries=1)
    await queue.put(value)
    with contextlib.suppress(KeyError):
        async with queue.take():
            raise KeyError("customer")


@pytest.mark.essential
def test_dead_letters_of_any_queue_are_found_by_its_id(tmp_path):
    async def rows(address, path):
        status, text = await get(address, f"store/{path}")
        assert status == 200, text
        return json.loads(text)["rows"]

    async def main():
        async with serving(tmp_path) as (store, address, _):
            await store.queue("healthy").put("x")
            for number, name in enumerate(ODD_QUEUES):
                await bury(store, name, f"letter {number}")
            values = [
                row["value"]
                for queue in await rows(address, "failed-queues")
                for row in await rows(address, f"dead-letters?queue_id={queue['id']}")
            ]
            assert sorted(values) == [ESCAPED, *(f"letter {n}" for n in range(len(ODD_QUEUES)))]
            assert [row["name"] for row in await rows(address, "failed-queues?prefix=x/")] == [
                "x/y"
            ]
            assert await rows(address, "dead-letters?queue_id=00") == []

    run(main())


CHOOSE_QUEUE = """{
  const select = document.querySelector("#dead-letters select");
  select.selectedIndex = %d;
  select.dispatchEvent(new Event("change"));
}"""
LABEL_LINES = """{
  const text = document.createRange();
  text.selectNode(document.querySelector("#dead-letters .queue").firstChild);
  text.getClientRects().length;
}"""


@pytest.mark.slow
@needs_browser
def test_page_shows_the_dead_letters_of_oddly_named_queues_on_any_page(tmp_path):
    async def main():
        async with serving(tmp_path) as (store, address, _), browser(tmp_path / "b") as page:
            await store.queue("mail").revive()
            for number in range(13):
                await store.queue(f"{number:02}").put("x")
            names = sorted(ODD_QUEUES[:4])
            for number, name in enumerate(names):
                await bury(store, name, f"letter {number}")
            await page.open(f"http://{address}/")
            await until_shown(page, "#queues", "09", without="12")
            for number in range(len(names)):
                await until_shown(page, "#dead-letters", "KeyError")
                await page.evaluate(CHOOSE_QUEUE % number)
                await until_shown(page, "#dead-letters tbody", f"letter {number}")
            await page.resize(390, 900)
            assert await page.evaluate(LABEL_LINES) == 1
            await store.queue(names[-1]).revive()
            await until_shown(page, "#dead-letters tbody", "letter 0")
            assert not page.complaints

    asyncio.run(asyncio.wait_for(main(), 140))


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("a\\t", ["a\\tb", "a\\tc"]),
        ("a\\tb", ["a\\tb"]),
        ("a\t", ["a\\tb"]),
        ("a\\tc\\", []),
        ("\\x1b", ["\\x1b"]),
        ("xé", ["x" + "é" * 99 + "... (401 bytes)"]),
    ],
)
def test_names_are_found_as_they_are_shown_and_cut_between_characters(tmp_path, typed, shown):
    async def main():
        async with serving(tmp_path) as (store, address, _):
            for name in ("a\tb", "a\\tc", "ab", "\x1b", "x" + "é" * 200):
                await store.queue(name).put("x")
            _, text = await get(address, f"store/queues?prefix={quote(typed)}")
            assert [row["name"] for row in json.loads(text)["rows"]] == shown

    run(main())


LONG_NAMES = ("w" * 300, "w" * 400, "é" * 200, "\x01" * 150, "a\tb" * 200, "a... (5 bytes)")


@pytest.mark.essential
def test_long_name_is_found_both_as_it_is_shown_and_as_it_is(tmp_path):
    async def names(address, prefix):
        _, text = await get(address, f"store/queues?prefix={quote(prefix)}")
        return [row["name"] for row in json.loads(text)["rows"]]

    async def main():
        async with serving(tmp_path) as (store, address, _):
            await asyncio.gather(*(store.queue(name).put("x") for name in LONG_NAMES))
            for name in LONG_NAMES:
                shown = display(name.encode())
                assert await names(address, shown) == [shown]
                assert shown in await names(address, name)

    run(main())


COPY_NAME = """{
  getSelection().selectAllChildren(document.querySelectorAll("#queues tbody th")[%d]);
  getSelection().toString();
}"""


@pytest.mark.slow
@needs_browser
def test_page_lists_the_largest_queues_first_and_finds_their_pasted_names(tmp_path):
    sizes = {"z  z": 5, "é" * 200: 4, "x\t" * 150: 3, "w" * 300: 2}

    async def main():
        async with serving(tmp_path) as (store, address, _), browser(tmp_path / "b") as page:
            await asyncio.gather(*(store.queue(f"a{n:04}").put("x") for n in range(MAX_ROWS)))
            for name, size in sizes.items():
                await store.queue(name).put_many(["x"] * size)
            await page.open(f"http://{address}/")
            await until_shown(page, "#queues", "a0005", without="a0006")
            copied = [await page.evaluate(COPY_NAME % row) for row in range(len(sizes))]
            assert copied == [display(name.encode()) for name in sizes]
            await page.evaluate("document.querySelector('#queues .next').click()")
            await until_shown(page, "#queues", "a0006", "a0015", "Page 2", without="a0005")
            for name in copied:
                await page.evaluate("{const x = document.all.prefix; x.focus(); x.select()}")
                await page.ask("Input.insertText", text=name)
                await until_shown(page, "#queues", name, without="Page")
            assert not page.complaints

    asyncio.run(asyncio.wait_for(main(), 140))


def test_command_explains_how_to_type_an_escaped_name(tmp_path, capsys):
    async def main():
        async with serving(tmp_path) as (_, address, _):
            for action in ("dead-letters", "requeue", "remove-schedule"):
                await command(address, action, "a\\tb")
                assert "write $'a\\tb'" in capsys.readouterr().err

    run(main())


HOLD_REQUESTS = """{
  const fetchNow = fetch;
  const { promise, resolve } = Promise.withResolvers();
  window.release = resolve;
  window.fetch = (...request) => promise.then(() => fetchNow(...request));
}"""


@pytest.mark.slow
@needs_browser
def test_page_keeps_warnings_and_names_right_among_many_queues(tmp_path, capsys):
    names = ["b\tc", "c`d", "d' `rm x` 'e"]

    async def main():
        async with serving(tmp_path) as (store, address, _), browser(tmp_path / "b") as page:
            for number, name in enumerate(names):
                await bury(store, name, f"letter {number}")
            await asyncio.gather(*(store.queue(f"a{n}").put("x") for n in range(520)))
            warning = "dead letters in queues 'b\\tc', 'c`d', 'd' `rm x` 'e' and 1 more."
            await page.open(f"http://{address}/")
            await until_shown(page, "header", "Needs attention", warning)
            assert await page.text("#findings code") == "clusterconsensus store dead-letters QUEUE"
            await asyncio.to_thread(cli, ["status", "--address", address])
            assert warning in capsys.readouterr().out

            await until_shown(page, "#dead-letters", "letter 0")
            await page.evaluate(HOLD_REQUESTS)
            await page.evaluate(CHOOSE_QUEUE % 1)
            assert "letter 0" not in await page.text("#dead-letters")
            await page.evaluate("release()")
            await until_shown(page, "#dead-letters", "letter 1", without="Loading")

            await page.evaluate("document.getElementById('prefix').focus()")
            await page.ask("Input.insertText", text="b\\tc")
            await until_shown(page, "#queues", "b\\tc", without="a0")
            await until_shown(page, "#dead-letters", "letter 0")
            assert not page.complaints

    asyncio.run(asyncio.wait_for(main(), 140))
