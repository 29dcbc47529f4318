"""A store for threads, as a member and from outside: the same verbs and recipes, blocking."""

import asyncio
import inspect
import signal
import threading
import time
from contextlib import contextmanager, suppress

import pytest

from clusterconsensus import Machine, ParticipantClosedError, sync
from clusterconsensus.store import BaseStore, LeaseLostError, StoreClient
from clusterconsensus.store.operations import RevokeLease
from clusterconsensus.store.recipes import barrier, counter, election, group, map, queue
from clusterconsensus.sync import recipes
from tests.participant.helpers import Ports
from tests.patience import PATIENCE
from tests.sync.helpers import served, until
from tests.sync.test_twins import parameters, public

ASYNCHRONOUS_ONLY = {"ask", "ask_all", "change", "watch_range", "now", "spawn", "settle", "chance"}


def test_it_has_all_verbs_and_recipes():
    here, there = public(sync.BaseStore), public(BaseStore)
    assert {"aclose" if name == "close" else name for name in here} == {*there} - ASYNCHRONOUS_ONLY
    for name in {*here} - {"close", "start"}:
        assert parameters(here[name]) == parameters(there[name]), name
        assert inspect.getdoc(here[name]) == inspect.getdoc(there[name])


@pytest.mark.parametrize("module", [barrier, counter, election, group, map, queue])
def test_a_recipe_has_all_that_its_twin_has(module):
    name = module.__name__.rpartition(".")[2].title()
    here, there = public(getattr(recipes, name)), public(getattr(module, name))
    assert {*here} == {name for name, found in there.items() if inspect.isfunction(found)}
    for method in here:
        assert parameters(here[method]) == parameters(there[method]), method


class Till(Machine):
    sold: int = 0

    def sell(self, count: int = 1) -> int:
        self.sold += count
        return self.sold


def test_a_machine_is_called(tmp_path):
    ports = Ports()
    where = {"members": {"a": ports.take()}, "directory": tmp_path / "a"}
    with sync.Participant(cluster="shop", member="a", state=Till(), **where) as shop:
        assert shop.call(Till.sell, 2) == 2
        assert shop.call(Till.sell, count=3) == 5
        assert shop.read(lambda till: till.sold) == 5
    ports.close()


def test_threads_take_turns(tmp_path):
    with served(tmp_path) as (store, address), sync.StoreClient([address]) as outside:
        inside, most = [], []

        def work(verbs):
            for _ in range(3):
                with verbs.lock("L") as lock:
                    assert lock.held
                    inside.append(lock.token)
                    most.append(len(inside))
                    inside.remove(lock.token)

        threads = [threading.Thread(target=work, args=(each,)) for each in (store, outside) * 2]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert most == [1] * 12


def test_the_recipes_work_on_both_sides(tmp_path):
    with served(tmp_path) as (store, address), sync.StoreClient([address]) as outside:
        assert store.counter("C").add(2) == 2
        assert outside.counter("C").add() == 3
        outside.queue("Q").put("x")
        with store.queue("Q").take() as entry:
            assert entry.value == b"x"
        flags = outside.map("flags", dict[str, bool])
        watching = store.map("flags", dict[str, bool]).watch()
        told = []
        reader = threading.Thread(target=lambda: told.append(next(watching)))
        reader.start()
        revision = flags.set("f", {"on": True})
        while reader.is_alive():
            reader.join(0.05)
            flags.set("f", {"on": True})  # until it watches
        assert told[0].value == {"on": True}
        assert flags.get_with_revision("f")[1] >= revision
        watching.close()
        with store.group("G").join("me"):
            assert outside.group("G").members() == {"me": b""}
        with outside.election("E").lead("me") as term:
            assert store.election("E").leader() == b"me"
            assert term.token > 1


def test_a_lost_lock_is_told_at_its_end(tmp_path):
    def lose(store):
        with store.lock("L") as lock:
            [lease] = store.participant.state.leases
            store._call(lambda: store._async.change(RevokeLease(lease)))
            until(lambda: not lock.held)  # after its next renewal

    with served(tmp_path) as (store, _):
        with pytest.raises(LeaseLostError):
            lose(store)
        with pytest.raises(RuntimeError, match="not reentrant"), store.lock("L"):
            store.lock("L").acquire()


class Interrupted(BaseException):
    """What a signal handler raises."""


@contextmanager
def interrupted(seconds):
    """This thread is interrupted by a signal soon, as by Ctrl-C."""

    def interrupt(*_):
        raise Interrupted

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        with pytest.raises(Interrupted):
            yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def test_who_is_interrupted_while_waiting_holds_nothing(tmp_path):
    with served(tmp_path) as (store, address), sync.StoreClient([address]) as outside:
        with outside.lock("L"):
            with interrupted(0.3):
                store.lock("L").acquire()
            with interrupted(0.3), store.lock("L"):
                pytest.fail("somebody else has it")
        assert outside.lock("L").acquire(timeout=10)
        with interrupted(0.3), store.queue("Q").take():
            pytest.fail("there was nothing")
        store.queue("Q").put("x")
        with store.queue("Q").take() as entry:
            assert entry.value == b"x"
        assert store.queue("Q").size() == 0


def test_a_watch_begins_when_it_is_opened(tmp_path):
    with served(tmp_path) as (store, address), sync.StoreClient([address]) as outside:
        for each in (store, outside):
            watch = each.watch("k")
            each.put("k", "1")
            _, events = next(watch)
            assert events[0].kv.value == b"1"
            watch.close()


def test_waiting_lasts_whatever_there_is_to_tell(tmp_path):
    """A wait outlasts several heartbeats of the watch stream."""
    with (
        served(tmp_path) as (store, address),
        sync.StoreClient([address] * 3) as outside,
    ):
        store.lock("L").acquire()

        def wait():
            with suppress(ParticipantClosedError):
                outside.lock("L").acquire()

        waiting = threading.Thread(target=wait)
        waiting.start()
        waiting.join(1.5)
        assert waiting.is_alive()


def test_a_client_closes_though_a_thread_waits(tmp_path):
    with served(tmp_path) as (store, address):
        outside = sync.StoreClient([address])
        ended = []

        def wait():
            try:
                next(outside.watch("k"))
            except ParticipantClosedError:
                ended.append(True)

        with outside:
            thread = threading.Thread(target=wait)
            thread.start()
            until(lambda: len(store._async.state.watches))
            began = time.monotonic()
        assert time.monotonic() - began < 5
        thread.join(PATIENCE)
        assert ended == [True]


def test_a_watch_outlives_whoever_gave_up_waiting(tmp_path):
    with served(tmp_path) as (_, address):

        async def main():
            async with StoreClient([address]) as outside:
                watch = outside.watch("k")
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(watch), 0)
                await outside.put("k", "1")
                _, events = await anext(watch)
                assert events[0].kv.value == b"1"

        asyncio.run(main())
