"""Data that is older than a field keeps its value when the field's default changes."""

import asyncio
import errno
import pickle
from copy import deepcopy
from operator import methodcaller
from random import Random

import pytest

from clusterconsensus import Machine, Member, Participant, ReplayError, Settings
from clusterconsensus.errors import DiskFullError, StorageError
from clusterconsensus.machine.base import track_defaults
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.runtime.versions.replay import recorder
from clusterconsensus.simulation.world.disk import PowerFailure
from clusterconsensus.storage.disaster_recovery import recover
from clusterconsensus.storage.identity import DEFAULTS
from clusterconsensus.verification.deploys import process
from tests.machine.declared import treat_as_large
from tests.machine.helpers import NOW
from tests.machine.released_shops import CURRENCY, EDITS, ORDER, RETYPED, SELL, added
from tests.machine.shops import Shops, order, record, shop
from tests.support.searches import how_many


@pytest.fixture(autouse=True)
def large_state(monkeypatch):
    """Keep the replay check and the comparison of small states from helping."""
    monkeypatch.setattr(recorder, "DIGEST_OBJECTS", 0)
    treat_as_large(monkeypatch, objects=1)


async def reach_second_version(shops, source, names="a", count=1, **fields):
    """Leave orders of version 1 in the snapshot and in the log, and read them in version 2."""
    await shops.place("a", count, **fields)
    await shops.on("a", Participant.snapshot)
    await shops.place("a", **fields)
    for name in names:
        await shops.restart(name, shop(source, 2))
        await shops.check(name)


@pytest.mark.slow
def test_old_orders_keep_their_currency_through_later_defaults():
    async def scenario(shops):
        await reach_second_version(
            shops, ORDER, count=100, name="x" * 1000
        )  # large enough to be decoded in pieces
        for number in (2, 3, 3, 4):
            await shops.restart("a", shop(ORDER, number))
            await shops.place("a")
        state = await shops.on("a", lambda member: member.read(lambda state: state))
        assert [each.currency for each in state.orders] == ["EUR"] * 102 + ["USD", "USD", "GBP"]
        assert DEFAULTS not in shops.disks["a"].list_directory("/data")

    Shops("a", shop(ORDER, 1)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("edit", EDITS)
def test_added_field_keeps_its_exact_value(edit):
    async def scenario(shops):
        await reach_second_version(shops, EDITS[edit], payer={})
        for _ in range(2):
            await shops.restart("a", shop(EDITS[edit], 3))
            await shops.check("a")

    Shops("a", shop(EDITS[edit], 1)).run(scenario)


def test_value_that_cannot_be_kept_refuses_only_the_new_class():
    async def scenario(shops):
        await reach_second_version(shops, source)
        with pytest.raises(ReplayError, match=r"Shop\.orders cannot be loaded.*size"):
            await shops.restart("a", shop(source, 3))
        await shops.restart("a", shop(source, 2))
        await shops.check("a")

    source = RETYPED
    Shops("a", shop(source, 1)).run(scenario)


GENERIC = """
@dataclass
class Paid(Generic[T]):
    payer: T
@dataclass
class Order(Paid[Payer]):
    name: str
"""
UNLOGGED = {
    "random": order("struct", added("id: UUID = made({})", "uuid4", "uuid4")),
    "derived": order("model", added("code: str = made(lambda data: data['name'] * {})", 1, 2)),
    "generic base": record("struct", "Payer", "id: int = 0", CURRENCY) + GENERIC,
}


@pytest.mark.slow
@pytest.mark.parametrize("edit", UNLOGGED)
def test_only_voter_saves_added_values_before_its_start_returns(edit):
    def fail_in_snapshot(operation, path):
        if operation == "create" and "snap" in path:
            raise PowerFailure

    async def scenario(shops):
        await shops.place("a", payer={})
        await shops.on("a", Participant.snapshot)
        killed = shops.processes["a"] = shops.processes["a"].successor(shop(source, 2))
        shops.disks["a"].before = fail_in_snapshot
        await shops.on("a", Participant.start)
        assert killed.ended.done()
        await shops.restart("a", shop(source, 2))
        await shops.check("a")
        await shops.restart("a", shop(source, 3))
        await shops.check("a")

    source = UNLOGGED[edit]
    Shops("a", shop(source, 1)).run(scenario)


def test_random_default_is_saved_for_a_call_that_is_applied_only_after_the_election(monkeypatch):
    async def scenario(shops):
        await shops.place("a")
        monkeypatch.setattr(process, "SETTINGS", Settings(segment_bytes=65536, verify_replay=False))
        for number in (2, 3):
            await shops.restart("a", shop(UNLOGGED["random"], number))
            await shops.check("a")

    Shops("a", shop(UNLOGGED["random"], 1)).run(scenario)


@pytest.mark.slow
def test_peers_restore_a_field_behind_a_type_variable_in_calls_of_an_older_member():
    async def scenario(shops):
        for number in (2, 3):
            for name in "abc":
                await shops.place("c", payer={})
                await shops.restart(name, shop(source, number))
                await shops.check(name)
                await asyncio.sleep(3)

    source = UNLOGGED["generic base"]
    Shops("abc", shop(source, 1)).run(scenario)


async def restart_without_new_files(shops, version, code=errno.ENOSPC, files=("snap", "program")):
    """Restart the only member on a disk that takes neither a snapshot nor its program's record."""

    def fail(operation, path):
        if operation == "pwrite" and any(name in path for name in files):
            raise OSError(code, "the write failed")

    shops.processes["a"] = shops.processes["a"].successor(version)
    shops.disks["a"].before = fail
    await shops.on("a", Participant.start)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "error"), [(errno.ENOSPC, DiskFullError), (errno.EIO, StorageError)]
)
def test_class_that_adds_a_field_starts_only_if_it_can_record_the_default(code, error):
    async def scenario(shops):
        await shops.place("a")
        for _ in range(2):
            with pytest.raises(error, match="cannot record the defaults of added fields"):
                await restart_without_new_files(shops, shop(ORDER, 2), code)
        await restart_without_new_files(shops, shop(ORDER, 1), code)
        for number in (2, 3):
            await shops.restart("a", shop(ORDER, number))
            await shops.check("a")
        assert shops.shown[".0.currency"] == "'EUR'"

    Shops("a", shop(ORDER, 1)).run(scenario)


def test_class_that_only_changes_a_default_starts_on_a_full_disk():
    async def scenario(shops):
        await reach_second_version(shops, ORDER)
        for number in (3, 4):
            await restart_without_new_files(shops, shop(ORDER, number))
            await shops.check("a")

    Shops("a", shop(ORDER, 1)).run(scenario)


UNSAVED = {
    "field": (ORDER, "", r"field Order\.currency"),
    "renamed record": (EDITS["renamed"], "", r"field New\.currency"),
    "factory": (EDITS["factory"], "", r"field Order\.retry"),
    "type variable": (UNLOGGED["generic base"], "", r"field Payer\.currency"),
    "parameter": (order("struct"), SELL, r"field sell\.unit"),
    "attribute": (order("struct"), f"    {CURRENCY}", r"initial value of Shop\.currency"),
}


@pytest.mark.slow
@pytest.mark.parametrize("edit", UNSAVED)
def test_next_default_is_refused_until_a_snapshot_has_saved_the_first(edit):
    async def scenario(shops):
        await shops.place("a", payer={})
        await shops.on("a", Participant.snapshot)
        if edit == "parameter":
            await shops.on("a", lambda member: member.submit(["sell", [], {}]))
        for _ in range(2):
            await restart_without_new_files(shops, shop(source, 2, more=more), files=["snap"])
            await shops.check("a")
        with pytest.raises(ReplayError, match=f"{named} has changed.*take a snapshot"):
            await shops.restart("a", shop(source, 3, more=more))
        for number in (2, 3):
            await shops.restart("a", shop(source, number, more=more))
            await shops.check("a")

    source, more, named = UNSAVED[edit]
    Shops("a", shop(source, 1, more=more)).run(scenario)


def test_recovered_directory_keeps_the_values():
    async def scenario(shops):
        await reach_second_version(shops, ORDER)
        await shops.restart("a", shop(ORDER, 3))
        shops.processes["a"].crash()
        disk = shops.disks["a"]
        for source, target, digit in (("/data", "/new", "1"), ("/new", "/data", "2")):
            ids = {"cluster": "deploys", "cluster_id": digit * 32, "disk_id": digit * 32}
            recover(disk, source, target, member=Member("a", "a"), segment_bytes=65536, **ids)
            for name in disk.list_directory(source):
                disk.remove(f"{source}/{name}")
        await shops.restart("a", shop(ORDER, 3))
        await shops.check("a")

    Shops("a", shop(ORDER, 1)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [True, False])
def test_replaced_members_get_the_values_of_the_others(has_snapshot):
    async def scenario(shops):
        for _ in range(8):
            await shops.place("a")
        if has_snapshot:
            for name in "abc":
                await shops.on(name, Participant.snapshot)
        for number in (2, 3):
            for name in "abc":
                await shops.restart(name, shop(ORDER, number))
                await shops.check(name)
        for name, other in ("ab", "bc", "ca"):
            shops.processes[name].crash()
            shops.disks[name].wipe()
            await shops.restart(name, shop(ORDER, 3))
            await asyncio.sleep(5)
            await shops.on(other, methodcaller("replace_participant", Member(name, name)))
            await shops.check(name)

    Shops("abc", shop(ORDER, 1)).run(scenario)


def test_added_parameter_keeps_its_first_default():
    more = """
    def sell(self<¦, name: str = 'EUR'¦, name: str = 'USD'>) -> None:
        self.orders.append(Order(<'EUR'¦name¦name>))
"""

    async def scenario(shops):
        for number in (1, 2, 3):
            await shops.restart("a", shop(order("struct"), number, more=more))
            await shops.on("a", lambda member: member.submit(["sell", [], {}]))
        state = await shops.on("a", lambda member: member.read(deepcopy))
        assert [each.name for each in state.orders] == ["EUR", "EUR", "USD"]

    Shops("a", shop(order("struct"), 1, more=more)).run(scenario)


def test_field_can_be_added_while_the_defaults_of_its_record_change():
    async def scenario(shops):
        await reach_second_version(shops, source)

    source = record("struct", "Retry", "tries: int = <1¦2>")
    source += order("struct", "first: Retry = made(Retry)", "<pass¦second: Retry = made(Retry)>")
    Shops("a", shop(source, 1)).run(scenario)


def test_added_attribute_keeps_its_first_initial_value():
    async def scenario(shops):
        await shops.place("a")
        await shops.on("a", Participant.snapshot)
        for number in (2, 3):
            await shops.restart("a", shop(order("struct"), number, more=f"    {CURRENCY}"))
            assert await shops.on("a", methodcaller("read", lambda state: state.currency)) == "EUR"

    Shops("a", shop(order("struct"), 1)).run(scenario)


def test_rollback_can_load_the_snapshot_that_saved_an_added_field():
    async def scenario(shops):
        await shops.place("a")
        for number in (2, 1, 3):
            await shops.restart("a", shop(ORDER, number, is_declared=False))
            await shops.check("a")
        assert shops.shown[".0.currency"] == "'EUR'"

    Shops("a", shop(ORDER, 1)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("has_data", [True, False], ids=["own data", "catches up"])
@pytest.mark.parametrize("third", ["USD", "EUR"])
def test_member_that_skips_a_version_gets_the_values_of_the_others(has_data, third):
    async def scenario(shops):
        if has_data:
            await shops.place("c")
            await shops.check("c")
        shops.processes["c"].crash()
        await shops.place("a")
        for name in "ab":
            await shops.restart(name, shop(source, 2))
            await shops.check(name)
        await shops.restart("c", shop(source, 3))
        await shops.check("c")
        assert shops.processes["c"].member.status().divergences == (third == "USD")

    source = ORDER.replace("USD", third)
    Shops("abc", shop(source, 1)).run(scenario)


@pytest.mark.slow
def test_rolling_deploys_that_add_and_remove_a_field_compare_no_whole_state(digests):
    async def scenario(shops):
        for name in "abc":
            await shops.on(name, Participant.snapshot)
        for number in (2, 3):
            for name in "abc":
                await shops.place("a")
                await shops.restart(name, shop(source, number))
                await shops.check(name)
        assert not digests

    source = ORDER.replace("currency: str = 'USD'", "pass")
    Shops("abc", shop(source, 1)).run(scenario)


DECLARATIONS = [
    "int = {}",
    "str = 'text {}'",
    "float = {}",
    "float = {}.5",
    "Decimal = Decimal({})",
    "Size = list(Size)[{}]",
    "int | None = {} or None",
    "tuple[int, ...] = (1, {})",
    "list[int] = made(lambda: [{}])",
    "int = made(lambda: setting({}))",
    "dict[str, float] = made(lambda: setting(dict(a={})))",
    "deque[int] = made(lambda: deque(maxlen={}))",
]
NESTED = [
    "Retry = made(Retry)",
    "Retry = made(lambda: Retry(tries={}))",
    "list[Retry] = made(lambda: [Retry(tries={})])",
]


def random_fields(rng, declarations, count):
    """Yield fields that some version adds, and whose defaults later versions may change."""
    for name in rng.sample("abcdef", count):
        declaration = f"{name}: {rng.choice(declarations)}"
        since = rng.choice([1, 2, 2, 3])
        lines = [declaration.format(rng.randrange(3)) if since <= n else "pass" for n in (1, 2, 3)]
        yield f"<{'¦'.join(lines)}>"


SEEDS = [
    0,
    1,
    *(
        pytest.param(seed, marks=pytest.mark.slow)
        for seed in range(2, how_many(20, 200, "EDIT_SEEDS"))
    ),
]


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
@pytest.mark.parametrize("seed", SEEDS)
def test_random_edits_over_three_versions_change_no_value_and_are_not_refused(kind, seed):
    async def scenario(shops):
        for number in (1, 2, 3):
            version = shop(source, number, is_declared=is_declared)
            *others, last = rng.sample(names, len(names))
            for name in [*others, last]:
                if rng.random() < 0.5:
                    await shops.restart(name, version, crashes=True)
                await shops.restart(name, version)
                await shops.check(name)
                await shops.place(last)  # an updated member might send a field that others lack
                if rng.random() < 0.25:
                    await shops.on(name, Participant.snapshot)
                await shops.check(name)
        for name in names:
            await shops.restart(name, version)
            await shops.check(name)

    rng = Random(f"{kind} {seed}")
    names = "abc" if seed % 4 == 3 else "a"
    is_declared = rng.random() < 0.7
    source = record(kind, "Retry", "tries: int = 9", *random_fields(rng, DECLARATIONS, 2))
    source += order(kind, *random_fields(rng, DECLARATIONS + NESTED * 2, 4))
    print(source)
    Shops(names, shop(source, 1), seed).run(scenario)


class Tally(Machine):
    count: int = 0

    def add(self):
        self.count += 1


@pytest.mark.parametrize("calls", [0, 1])
def test_pickle_of_a_machine_omits_the_notes_that_older_releases_cannot_load(calls):
    tally = Tally()
    for _ in range(calls):
        tally.apply(["add", [], {}], NOW)
    without_notes = pickle.dumps(tally)
    track_defaults(tally, DefaultUsage())
    assert pickle.dumps(tally) == without_notes
    assert pickle.loads(without_notes).count == calls
