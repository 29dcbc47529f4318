"""A snapshot restores a machine exactly, and is encoded in short steps."""

import asyncio
import io
import threading
from collections import defaultdict
from datetime import datetime
from enum import Enum
from random import Random
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo, available_timezones

import msgspec
import pytest

from clusterconsensus import Context, Machine, SnapshotError
from clusterconsensus.machine.base import snapshot_steps
from clusterconsensus.machine.snapshots import encoder
from tests.machine.helpers import Account, Bank, Colour, exact, holding, restarted, untyped
from tests.participant.helpers import STEADY, Book, cluster, run
from tests.support.patience import until


class Point(TypedDict):
    x: int


@pytest.mark.slow
@pytest.mark.parametrize("step", [3, 20, 4000])
def test_random_states_are_restored_exactly(monkeypatch, step):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", step + 1)
    for seed in range(30):
        rng, made, bank = Random(seed), [], Bank()
        for number in range(rng.randrange(20)):
            bank.newest = Account(rng.choice([1, 1.5]), [untyped(rng, made)])
            bank.accounts[number] = bank.newest
            bank.rates.add(rng.choice([number, number + 0.5]))
        bank.notes = untyped(rng, made)
        after = restarted(bank)
        assert exact(vars(after), {}) == exact(vars(bank), {}), seed
        assert after.snapshot() == bank.snapshot(), seed


def test_named_time_zone_is_restored():
    if "Europe/Berlin" not in available_timezones():
        pytest.skip("this system has no time zone data")
    moment = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert repr(restarted(holding(datetime, moment)).value) == repr(moment)


def test_enum_under_another_enum_is_restored():
    assert restarted(holding(Enum("Light", {"STOP": "red"}), Colour.RED)).value is Colour.RED


class Pair(NamedTuple):
    left: int
    right: Any


@pytest.mark.parametrize("step", [4, 4000])
def test_builtin_container_under_another_annotation_is_restored_exactly(monkeypatch, step):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", step)
    shared = [(1, 2)]
    for annotation, value in [
        (set[int], [2, 1, 1]),
        (list[tuple[int, int]], {(1, 2), (3, 4)}),
        (list[Pair], [Pair(1, shared), (2, shared)]),
        (list[Account], [Account(), {"history": shared, "balance": 1}, Account(1.0, shared)]),
    ]:
        assert exact(restarted(holding(annotation, value)).value, {}) == exact(value, {})


def unsavable():
    tagged, cycle = Account(), []
    tagged.tag = 1
    cycle += [cycle, cycle]
    return [
        (list[Account], [Account(), tagged], "'tag' is not a field"),
        (Account, Account(1, [Account()]), "holds a Account"),
        (Point, {"x": 1, "y": 2}, "would lose items"),
        (Any, cycle, "cannot be saved"),
    ]


@pytest.mark.parametrize(("annotation", "value", "cause"), unsavable())
@pytest.mark.usefixtures("without_collections")
def test_value_that_would_change_is_not_saved(annotation, value, cause):
    with pytest.raises(TypeError, match=cause):
        holding(annotation, value).snapshot()


def test_repair_cannot_call_anything_but_an_enum():
    repairs = msgspec.msgpack.encode([[[], "enum", ["builtins", "print"]]])
    data = msgspec.msgpack.encode({"notes": "x", "(metadata)": {"notes": {"repairs": [repairs]}}})
    with pytest.raises(TypeError, match="is not defined"):
        Bank().install(io.BytesIO(data))


class Empty(Machine):
    pass


def starting_with(annotation, initial):
    namespace = {"__annotations__": {"value": annotation}, "value": initial}
    return type("Holder", (Machine,), namespace)()


def through_versions(first, *others):
    """Pass a snapshot from each machine to the next one, and return the last."""
    for machine in others:
        machine.install(io.BytesIO(first.snapshot()))
        first = machine
    return first


@pytest.mark.slow
@pytest.mark.parametrize(
    ("annotation", "typo", "fixed"),
    [
        (int, 50, 5),
        (float, 50, 5),
        (int, 0, 5),
        (Any, (1, 2), (3,)),
        (Account, Account(50), Account(5)),
        (set[str], {str(n) for n in range(9000)}, set()),
    ],
)
def test_unused_attribute_of_a_rolled_back_version_is_forgotten(annotation, typo, fixed):
    wrong = (starting_with(annotation, typo), starting_with(annotation, typo))
    assert through_versions(*wrong, Empty(), starting_with(annotation, fixed)).value == fixed


@pytest.mark.parametrize(("initial", "used"), [(50, 51), (1, 1.0), ((1,), [1]), ([], [0] * 9000)])
def test_used_attribute_survives_its_removal(initial, used):
    machine = starting_with(Any, initial)
    machine.value = used
    after = through_versions(machine, Empty(), Empty(), starting_with(Any, None))
    assert repr(after.value) == repr(used)


def test_former_initial_value_survives_the_removal_of_its_attribute():
    versions = (starting_with(int, 50), starting_with(int, 5), Empty(), starting_with(int, 5))
    assert through_versions(*versions).value == 50


class PlainBank(Bank, atomic_since=None):
    pass


def test_method_that_raised_leaves_only_what_a_restart_keeps():
    bank = PlainBank()
    with pytest.raises(KeyError):
        bank.apply(["stumble", [], {}], Context(1, 0, 0.0, 1))
    assert vars(bank) == vars(restarted(bank)) == {**vars(Bank()), "notes": "kept"}


def test_entries_of_level_3_keep_their_old_results():
    bank, context = PlainBank(), Context(1, 0, 0.0, 1, level=3)
    with pytest.raises(KeyError):
        bank.apply(["stumble", [], {}], context)
    with pytest.raises(TypeError, match="one is not annotated"):
        bank.apply(["open", [1], {}], context)


@pytest.mark.parametrize(
    ("annotation", "make"),
    [(set[int], set), (dict[str, Account | None], lambda items: {"x": Account(1.0, list(items))})],
)
def test_large_nested_container_is_split(annotation, make):
    def steps():
        chunks = yield from snapshot_steps(holding(annotation, make(range(30_000))))
        assert max(map(len, chunks)) <= 3 * encoder.STEP_OBJECTS

    assert len(list(steps())) > 30_000 / encoder.STEP_OBJECTS


@pytest.mark.slow
def test_calls_wait_for_a_sliced_snapshot_and_are_applied_once(tmp_path):
    settings = msgspec.structs.replace(STEADY, apply_slice_seconds=1e-6, snapshot_on_close=False)

    async def main():
        async with cluster(tmp_path, "a", state=Bank(), settings=settings) as members:
            bank = members["a"]
            await bank.call(Bank.open, 10_000)
            await bank.call(Bank.open, 1)
            await asyncio.gather(bank.snapshot(), *(bank.call(Bank.open, 1) for _ in range(98)))
            await bank.call(Bank.spoil)
            with pytest.raises(SnapshotError, match="accounts holds a Account"):
                await bank.snapshot()
            await members.stop("a")
            bank = await members.start("a", state=Bank())
            assert await bank.read(lambda state: len(state.accounts)) == 10_100

    run(main())


class Auction(Machine):
    leader: str = "ada"
    wei: int = 10**18

    def bid(self, leader: str | None, factor: int) -> None:
        self.leader = leader
        self.wei *= factor


@pytest.mark.essential
def test_member_saves_values_that_contradict_their_annotations_and_names_them(tmp_path):
    async def main():
        async with cluster(tmp_path, "a", state=Auction()) as members:
            await members["a"].call(Auction.bid, None, 1_000)
            await members["a"].snapshot()
            assert members["a"].status().mismatched_attributes == ["leader", "wei"]
            await members.stop("a")
            auction = await members.start("a", state=Auction())
            assert await auction.read(lambda state: (state.leader, state.wei)) == (None, 10**21)
            assert auction.status().mismatched_attributes == ["leader", "wei"]
            await auction.call(Auction.bid, "bob", 0)
            await auction.snapshot()
            assert auction.status().mismatched_attributes == []

    run(main())


def branch():
    return defaultdict(branch)


def test_factory_that_makes_its_own_kind_is_refused_in_one_sentence():
    with pytest.raises(TypeError, match="factory cannot be saved") as caught:
        holding(defaultdict[str, Any], branch()).snapshot()
    assert len(str(caught.value)) < 400


def test_trial_snapshot_makes_its_chunks_in_another_thread(tmp_path):
    threads = []

    class Chunked(Book):
        def snapshot(self):
            return (threads.append(threading.current_thread()) or b"x" for _ in range(9))

    async def main():
        async with cluster(tmp_path, "a", state=Chunked()) as members:
            await members["a"].submit("x")
            await until(lambda: threads)

    run(main())
    assert threading.current_thread() not in threads
