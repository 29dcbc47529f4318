"""A member's own process collects cyclic garbage, but rarely in full."""

import gc
import os
import platform
import sys
import sysconfig
import textwrap

import pytest

from clusterconsensus import sync
from tests.harness.commands import process_output
from tests.harness.processes import Process
from tests.support.patience import PATIENCE

pytestmark = pytest.mark.skipif(
    bool(sysconfig.get_config_var("Py_GIL_DISABLED")), reason="Python keeps its own schedule"
)

PRELUDE = """
import asyncio, gc, weakref
from clusterconsensus.runtime import collector
from clusterconsensus.runtime import footprint

MIB = 2**20
collector.INTERVAL_SECONDS = collector.COUNT_SECONDS = 0
collector.MAX_TRIM_SHARE = float("inf")
generations = []
gc.callbacks.append(lambda phase, info: phase == "stop" and generations.append(info["generation"]))

class Cycle:
    def __init__(self):
        self.itself = self

async def tick():
    for _ in range(3):
        await asyncio.sleep(0)
    while running._full_collection:
        await asyncio.sleep(0)

async def main():
    global running
    running = collector.Collector(asyncio.get_running_loop())
    with running:
        generations.clear()
        await scenario()
    assert gc.isenabled()
"""


def run_alone(scenario, before=""):
    """Run the body of a coroutine in an interpreter whose collector no test has influenced."""
    body = textwrap.indent(textwrap.dedent(scenario), "    ")
    program = f"{before}{PRELUDE}\nasync def scenario():{body}\nasyncio.run(main())"
    # A direct child would inherit this process's peak memory, which the collector reads.
    command = ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-c", program]
    with Process(command, is_group=True) as process:
        assert process.wait(PATIENCE) == 0


@pytest.mark.slow
def test_many_keys_and_short_lived_garbage_cause_no_full_collection():
    run_alone("""
        collector.MIN_SPARE_BYTES = 1024 * MIB
        keys = []
        for _ in range(20):
            keys += [(b"%d" % number,) for number in range(15_000)]
            pending = [[] for _ in range(15_000)]
            garbage = [weakref.ref(Cycle()) for _ in range(100)]
            await tick()
            assert not any(each() for each in garbage)
        assert set(generations) == {0}
    """)


@pytest.mark.slow
def test_long_lived_cyclic_garbage_is_bounded():
    run_alone("""
        collector.SPARE_OBJECTS = 10_000
        live, most = len(gc.get_objects()), 0
        for _ in range(50):
            cycles = [Cycle() for _ in range(live // 5)]
            await tick()
            most = max(most, len(gc.get_objects()))
        assert 1 <= generations.count(2) <= 12
        assert most < 4 * live + 10_000
    """)


@pytest.mark.slow
def test_many_live_objects_cause_one_full_collection():
    run_alone("""
        kept = [[] for _ in range(2 * len(gc.get_objects()) + collector.SPARE_OBJECTS)]
        for _ in range(5):
            await tick()
        assert generations.count(2) == 1
    """)


@pytest.mark.slow
def test_loading_a_state_causes_no_collection_that_visits_all_of_it():
    run_alone("""
        from clusterconsensus.util.memory import is_building, long_lived_allocations
        gc.freeze()
        visited = []
        gc.callbacks.append(lambda *_: visited.append(gc.is_tracked(state)))
        with long_lived_allocations():
            state = [[] for _ in range(2 * running._baseline_objects + collector.SPARE_OBJECTS)]
            await tick()
            assert is_building()
        await tick()
        garbage = [weakref.ref(Cycle()) for _ in range(1000)]
        await tick()
        assert not any(each() for each in garbage)
        assert set(generations) == {0} and not any(visited) and gc.is_tracked(state)
    """)


@pytest.mark.slow
def test_tuples_of_a_loading_state_are_untracked_before_a_full_collection():
    run_alone("""
        from clusterconsensus.util.memory import long_lived_allocations
        state = []
        with long_lived_allocations():
            for _ in range(5):
                state.append([(b"key", number) for number in range(10_000)])
                await tick()
        await tick()
        assert 2 not in generations
        assert not any(gc.is_tracked(each) for block in state for each in block)
    """)


@pytest.mark.slow
def test_young_collection_visits_a_bounded_part_of_new_lists():
    run_alone("""
        from clusterconsensus.runtime.short_collections import STEP_ITEMS
        blocks, visited = [[b"key"] * 500 for _ in range(1000)], [0]
        def note(phase, info):
            visited.append(sum(map(len, filter(gc.is_tracked, blocks))))
        gc.callbacks.append(note)
        for _ in range(12):
            before = visited[-1]
            garbage = [weakref.ref(Cycle()) for _ in range(1000)]
            collector.collect_young()
            assert visited[-1] - before <= STEP_ITEMS
            assert all(map(gc.is_tracked, blocks)) and not any(each() for each in garbage)
        assert visited[-1] == 500_000, "all lists must become old in the end"
    """)


@pytest.mark.slow
def test_young_objects_are_collected_while_as_many_old_ones_are_freed():
    """As in a full cache. The interpreter's own count of young objects stays near 0."""
    run_alone("""
        collector.MIN_SPARE_BYTES = 1024 * MIB
        entries = [{number} for number in range(20_000)]
        await tick()
        for start in range(0, len(entries), 1000):
            for number in range(start, start + 1000):
                entries[number] = {number}
            await tick()
            assert len(gc.get_objects(0)) < 1000
        assert set(generations) == {0}
    """)


@pytest.mark.slow
def test_state_is_counted_once_after_it_is_loaded():
    run_alone("""
        from clusterconsensus.util.memory import long_lived_allocations
        counts = []
        collector._count_tracked = lambda generation=None: counts.append(generation) or 0
        with long_lived_allocations():
            await tick()
            loop = asyncio.get_running_loop()
            collector.COUNT_SECONDS, later = 10, loop.time() + 60
            loop.time = lambda: later
        await tick()
        assert counts.count(None) == 1
    """)


@pytest.mark.slow
def test_little_garbage_is_collected_once_a_day():
    run_alone("""
        loop = asyncio.get_running_loop()
        now = loop.time()
        loop.time = lambda: now
        for day in range(1, 4):
            cycle = Cycle()
            reference = weakref.ref(cycle)
            gc.collect(0)
            del cycle
            now += collector.FULL_SECONDS - 1
            await tick()
            assert reference() and generations.count(2) == day - 1
            now += 2
            await tick()
            await tick()
            assert not reference() and generations.count(2) == day
    """)


has_proc = pytest.mark.skipif(not os.path.exists("/proc/self/statm"), reason="needs /proc")
LEAK = """
        import mmap, os
        statm = os.open("/proc/self/statm", os.O_RDONLY)
        def resident():
            return int(os.pread(statm, 100, 0).split()[1]) * mmap.PAGESIZE
        async def leak(rounds, make):
            '''Return the most that cycles add which outlive a young collection.'''
            before = most = resident()
            for _ in range(rounds):
                cycle = Cycle()
                cycle.content = make()
                gc.collect(0)
                await asyncio.sleep(0)
                most = max(most, resident())
            return most - before
        collector.COUNT_SECONDS = 1000"""


@pytest.mark.slow
@has_proc
@pytest.mark.parametrize(
    ("live", "freed", "gauge"),
    [(0, 0, "/proc"), (160, 0, "/proc"), (0, 300, "/proc"), (0, 100, "page faults")],
)
def test_cycles_add_at_most_half_of_the_memory_or_64_mib(live, freed, gauge):
    run_alone(f"""{LEAK}
        if {gauge != "/proc"}:
            footprint._status_file = lambda _: open("/no such file")
            size = footprint.current_bytes()
            running._memory_bytes = running._lowest_bytes = running._highest_bytes = size
        kept = b"x" * ({live + freed} * MIB)
        await tick()
        kept = kept[: {live} * MIB]
        await tick()
        allowed = max(64 * MIB, resident() / 2)
        assert await leak(200, lambda: b"x" * MIB) < allowed
    """)


@has_proc
@pytest.mark.slow
def test_cycles_of_small_objects_do_not_add_more_with_each_collection():
    """A few objects outlive each round, so that Python cannot return the memory around them."""
    run_alone(f"""{LEAK}
        collector.MIN_SPARE_BYTES, pins = 8 * MIB, []
        def make():
            pins.append(bytes(400))
            return [bytes(400) for _ in range(500)]
        assert await leak(400, make) < 16 * MIB
    """)


@pytest.mark.slow
@has_proc
def test_garbage_is_collected_when_the_store_shrinks():
    run_alone("""
        kept, cycle = b"x" * (50 * MIB), Cycle()
        await tick()
        reference = weakref.ref(cycle)
        del kept, cycle
        await tick()
        assert not reference()
    """)


@pytest.mark.slow
def test_full_collection_does_not_visit_lists_of_keys_but_frees_cycles_through_lists():
    run_alone("""
        blocks, visited = [[b"key"] * 1000 for _ in range(200)], []
        def note(phase, info):
            if info["generation"] == 2:
                visited.extend(filter(gc.is_tracked, blocks))
        gc.callbacks.append(note)
        cycles = [Cycle(), Cycle()]
        cycles[0].itself = [*range(100), cycles[0], *range(100)]
        cycles[1].keys = [b"key"] * 100
        references = list(map(weakref.ref, cycles))
        gc.collect(0)
        del cycles
        collector.FULL_SECONDS = 0
        while not running._full_collection:
            await asyncio.sleep(0)
        collector.FULL_SECONDS = 1000
        await tick()
        assert generations.count(2) == 1 and not visited
        assert all(map(gc.is_tracked, blocks)) and not any(each() for each in references)
    """)


@pytest.mark.slow
def test_loading_a_state_interrupts_a_full_collection():
    run_alone("""
        from clusterconsensus.util.memory import long_lived_allocations
        blocks = [[b"key"] * 1000 for _ in range(1000)]
        collector.FULL_SECONDS = 0
        while all(map(gc.is_tracked, blocks)):
            await asyncio.sleep(0)
        with long_lived_allocations():
            await tick()
            assert all(map(gc.is_tracked, blocks)) and 2 not in generations
    """)


@pytest.mark.slow
@has_proc
def test_measuring_the_memory_opens_no_file():
    """Each system call lets a busy thread delay the event loop."""
    run_alone("""
        import sys
        opened, before = [], running._memory_bytes
        sys.addaudithook(lambda event, arguments: event == "open" and opened.append(arguments))
        kept = b"x" * (8 * MIB)
        await tick()
        assert running._memory_bytes - before > 4 * MIB and not opened, opened
    """)


@pytest.mark.slow
def test_collections_continue_without_a_free_file_descriptor():
    run_alone("""
        import resource
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        garbage = [weakref.ref(Cycle()) for _ in range(1000)]
        await tick()
        assert not any(each() for each in garbage)
    """)


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        "from clusterconsensus.store.shared.process import member\n"
        "member._run = lambda *_: gc.get_freeze_count() > 10_000 and check()\n"
        "member.main(None, 0)",
        "from clusterconsensus.cli import main\n"
        "from clusterconsensus.cli.commands import serve\n"
        "serve._serve = check\n"
        "main('serve --name a --members a=127.0.0.1:1 --directory unused'.split())\n"
        "assert gc.isenabled()",
    ],
    ids=["shared", "serve"],
)
def test_own_process_schedules_its_collections(start, tmp_path):
    check = "import gc\nasync def check(*_): print(gc.isenabled(), flush=True)\n"
    command = [sys.executable, "-c", check + start]
    assert process_output(command, cwd=tmp_path, timeout=PATIENCE) == b"False\n"


@pytest.mark.sample(1, "shared")
@pytest.mark.parametrize("shared", [False, True])
def test_embedded_member_leaves_the_collector_alone(shared, tmp_path):
    def settings():
        return gc.isenabled(), gc.get_threshold(), gc.callbacks[:]

    before = settings()
    with sync.Store("a", members={"a": "127.0.0.1:0"}, directory=tmp_path, shared=shared) as store:
        store.put("key", "value")
        assert settings() == before


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_collector_does_not_break_a_tuple_that_another_thread_is_building(is_full):
    """Python cannot resize such a tuple while the result of ``gc.get_objects`` refers to it."""
    run_alone(f"""
        import sys, threading, time
        class Proxy:
            __class__ = property(lambda _: time.sleep(0.001))
        proxy = Proxy()
        sys.setswitchinterval(1e-5)
        is_building, errors = True, []
        def build():
            try:
                while is_building:
                    tuple(each for each in range(1000))
            except SystemError as error:
                errors.append(error)
        thread = threading.Thread(target=build)
        thread.start()
        collector.YOUNG_OBJECTS = 0
        for _ in range(5 if {is_full} else 30):
            if {is_full}:
                list(collector.collect_in_steps())
            await tick()
        is_building = False
        thread.join()
        assert not errors
    """)


@pytest.mark.slow
@pytest.mark.parametrize(
    "proxy",
    ["weakref.proxy(set())", "type('Lazy', (), {'__class__': property(lambda _: 1 / 0)})()"],
)
def test_failing_proxy_does_not_prevent_collections(proxy):
    """``isinstance`` raises for such a proxy. Protobuf in pure Python creates dead ones."""
    run_alone(f"""
        proxy = {proxy}
        for _ in range(3):
            garbage = [weakref.ref(Cycle()) for _ in range(1000)]
            await tick()
            assert not any(each() for each in garbage)
        cycle = Cycle()
        reference = weakref.ref(cycle)
        gc.collect(0)
        del cycle
        kept = b"x" * (40 * MIB)
        await tick()
        assert not reference()
    """)


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc keeps the gaps")
@has_proc
def test_gaps_in_the_heap_are_returned_to_the_system():
    run_alone("""
        import mmap, pathlib
        collector.MIN_SPARE_BYTES = 1024 * MIB
        def resident_mib():
            pages = pathlib.Path("/proc/self/statm").read_text().split()[1]
            return int(pages) * mmap.PAGESIZE / 2**20
        for _ in range(2):
            blocks = [b"x" * 50_000 + bytes([number % 256]) for number in range(2000)]
            del blocks[::2]
            before = resident_mib()
            await tick()
            assert before - resident_mib() > 30
            assert all(block.count(b"x") >= 50_000 for block in blocks)
    """)


@pytest.mark.slow
@pytest.mark.parametrize(("frozen", "interval"), [(0, 45), (3600, 3600)])
def test_cost_of_returning_memory_sets_its_interval(frozen, interval):
    run_alone(f"""
        import time
        loop, starts = asyncio.get_running_loop(), []
        now, collector.MAX_TRIM_SHARE = [loop.time()], 0.001
        def trim():
            starts.append(now[0])
            now[0] += {frozen}
        loop.time, collector._trim_heap = lambda: now[0], trim
        time.thread_time = lambda: 0.045 * len(starts)
        for _ in range(12):
            await tick()
            now[0] += 10
        gaps = [round(later - earlier) for earlier, later in zip(starts, starts[1:])]
        assert len(gaps) >= 2 and all({interval} <= gap <= {interval} + 10 for gap in gaps), gaps
    """)


@pytest.mark.slow
@pytest.mark.parametrize("ctypes", ["None", "types.SimpleNamespace(pythonapi=object())"])
def test_collections_continue_without_ctypes_or_glibc(ctypes):
    scenario = """
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        garbage = [weakref.ref(Cycle()) for _ in range(1000)]
        await tick()
        kept = b"x" * (40 * MIB)
        await tick()
        assert not errors and not any(each() for each in garbage) and 2 in generations
    """
    run_alone(scenario, before=f"import sys, types; sys.modules['ctypes'] = {ctypes}")


@pytest.mark.essential
def test_only_young_collections_run_beside_a_slow_call():
    run_alone("""
        import threading
        from clusterconsensus.runtime import call_thread, worker

        call_thread.WAIT_SECONDS = 0
        thread = call_thread.CallThread(worker.ThreadWorker("calls"), float)
        may_end, ended = threading.Event(), asyncio.get_running_loop().create_future()
        thread.run(may_end.wait, lambda *_: ended.set_result(running._full_collection))
        collector.FULL_SECONDS = 0
        garbage = weakref.ref(Cycle())
        for _ in range(3):
            await tick()
        assert (garbage(), set(generations)) == (None, {0})
        may_end.set()
        assert await ended  # it has begun before a further call could
        await thread.aclose()
    """)
