"""Large states are built without full collections, and freed in steps."""

import asyncio
import gc
import io
import sys
import textwrap
import weakref

import pytest

from clusterconsensus import Context
from clusterconsensus.store.member.lease_expiry import LeaseExpiry
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.operations import GrantLease, Put
from clusterconsensus.util import memory
from tests.harness.commands import run_process
from tests.machine.helpers import holding
from tests.support.patience import PATIENCE

PRELUDE = """
import gc, io, os
from clusterconsensus import Machine
from clusterconsensus.util.memory import long_lived_allocations

class Lists(Machine):
    lists: list[list[int]] = []

def install():
    machine = Lists()
    machine.install(io.BytesIO(b"\\x81\\xa5lists\\xdd\\0\\4\\0\\0" + b"\\x90" * 2**18))
    assert len(machine.lists) == 2**18
    return machine

def full_collections():
    return gc.get_stats()[2]["collections"]
"""


def run_alone(program):
    """Run a program in its own interpreter, whose collector no other test has influenced."""
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(program)]
    run_process(command, check=True, timeout=PATIENCE)


@pytest.mark.slow
def test_install_triggers_no_full_collection():
    run_alone("""
        gc.collect()
        before = full_collections()
        machine = install()
        assert full_collections() == before
        assert len(gc.get_objects(0)) < 2**16, "the next young collection would be long"
    """)


@pytest.mark.slow
def test_install_leaves_the_collector_as_it_was():
    run_alone("""
        def settings():
            return gc.isenabled(), gc.get_threshold(), gc.callbacks[:], gc.get_freeze_count() > 1000

        own = []
        for change in (int, lambda: gc.set_threshold(99, 3, 4), gc.freeze, gc.disable):
            change()
            before = settings()
            install()
            assert settings() == before
        assert not any(each is own for each in gc.get_objects()), "it must still be frozen"
    """)


@pytest.mark.slow
def test_sliced_steps_that_leave_many_objects_trigger_no_full_collection():
    run_alone("""
        from clusterconsensus.runtime.sliced_steps import SlicedSteps

        kept = []
        steps = SlicedSteps(kept.extend([] for _ in range(1000)) for _ in range(500))
        gc.collect()
        before = full_collections()
        while not steps.advance(float, 0):
            kept.append([set()])  # the application runs in between
        assert full_collections() == before
    """)


@pytest.mark.slow
def test_server_does_not_collect_its_imported_modules():
    run_alone("""
        import sys
        from clusterconsensus.cli.commands import serve
        from clusterconsensus.cli.main import main

        serve.run = lambda options: any(each is serve.Listeners for each in gc.get_objects())
        sys.argv[1:] = "serve --name a --members a=127.0.0.1:1 --directory unused".split()
        sys.exit(main())
    """)


@pytest.mark.slow
def test_objects_frozen_during_an_install_stay_frozen():
    run_alone("""
        with long_lived_allocations():
            gc.collect(0)
            gc.freeze()
            gc.collect(0)
        assert gc.get_freeze_count() > 1000
    """)


@pytest.mark.slow
def test_child_forked_during_an_install_collects_normally():
    run_alone("""
        with long_lived_allocations():
            if not (child := os.fork()):
                before = full_collections()
                lists = [[] for _ in range(2**19)]
                os._exit(full_collections() == before)
        assert os.waitpid(child, 0)[1] == 0
    """)


class Record:
    pass


def records(count, alive):
    made = [Record() for _ in range(count)]
    alive.update(made)
    return made


@pytest.mark.parametrize(
    "shape",
    [
        lambda made: made,
        lambda made: {"a": (dict(enumerate(made)),)},
        lambda made: [made, made],
        lambda made: [set(made), [[each] for each in made]],
    ],
)
def test_each_step_frees_few_objects(shape):
    alive = weakref.WeakSet()
    objects = [shape(records(3 * memory.STEP_OBJECTS, alive))]
    while objects:
        before = len(alive)
        memory.release(objects, 1)
        assert before - len(alive) <= memory.STEP_OBJECTS
    assert not alive


def test_release_leaves_shared_objects_and_cycles_intact():
    kept, cycle = {"a": [1, 2]}, []
    cycle.append(cycle)
    objects = [[kept, cycle, Record]]
    del cycle
    memory.release(objects)
    assert (objects, kept) == ([], {"a": [1, 2]})


def test_machine_frees_its_old_state_in_steps(monkeypatch):
    alive, seen = weakref.WeakSet(), set()
    machine = holding(list, records(3 * memory.STEP_OBJECTS, alive))
    referents = gc.get_referents
    monkeypatch.setattr(gc, "get_referents", lambda *of: seen.add(len(alive)) or referents(*of))
    machine.install(io.BytesIO(holding(list, []).snapshot()))
    assert not alive
    assert any(0 < count < 3 * memory.STEP_OBJECTS for count in seen)


@pytest.mark.parametrize("holder", ["watches", "leases"])
def test_store_frees_its_old_state_over_several_iterations(monkeypatch, holder):
    monkeypatch.setattr(memory, "SLICE_OBJECTS", 1)
    state, value = StoreState(), bytes(100)
    expiry = LeaseExpiry(state, lambda: 0.0)
    state.apply(GrantLease(ttl=9, id=1), Context(1, 0, 0.0, 1))
    state.apply(Put(b"k", value), Context(2, 0, 0.0, 2))
    expiry.on_lease(1)
    part = value if holder == "watches" else state.leases[1]

    async def main():
        state.install(io.BytesIO(b"".join(StoreState().snapshot())))
        before = sys.getrefcount(part)
        if holder == "watches":
            assert state.watches.space is state.space
        else:
            assert expiry.seconds_left(1) == 0
        assert sys.getrefcount(part) == before
        for _ in range(20):
            await asyncio.sleep(0)
        assert sys.getrefcount(part) < before

    asyncio.run(main())
