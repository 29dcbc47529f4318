"""Deploying another version of a state machine either keeps the state or is refused."""

import itertools
import os
import shutil
import sys
from asyncio import run
from random import Random

import pytest
from msgspec.structs import replace

from clusterconsensus import ApplyError, DivergedError, ReplayError
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.storage.files import RealFiles
from tests.harness.commands import process_output
from tests.machine.deploys import (
    LOG_ONLY,
    NEW_FIELD,
    NEW_METHOD,
    NOTE,
    REQUIRED_FIELD,
    content,
    deploy,
    form_cluster,
    reopen,
)
from tests.machine.versions import TRADED, summary, trade, version
from tests.participant.helpers import STEADY, Book, Told, cluster
from tests.support.patience import until


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """Directories of the first version: log only, the same without checkpoints, and a snapshot."""
    base = tmp_path_factory.mktemp("written")

    async def write(form, settings):
        app = version()
        async with cluster(base / form, "a", state=app.Shop(), settings=settings) as members:
            await trade(members["a"], app)

    run(write("log", LOG_ONLY))
    run(write("snapshot", STEADY))
    shutil.copytree(base / "log", base / "crash", ignore=lambda *_: [records.CHECKPOINTS])
    return base


@pytest.mark.parametrize(
    ("form", "edits", "cause"),
    [
        ("crash", REQUIRED_FIELD, "missing required field `currency`"),
        ("crash", ("def place", "def order"), "no method 'place'"),
        ("crash", ("rebate: int)", "rebate: int, tax: int)"), "argument: 'tax'"),
        (
            "crash",
            ("cents: int, rebate: int", "rebate: int, cents: int"),
            "parameters have changed",
        ),
        ("crash", ("rebate: int", "rebate: str"), "Expected `str`"),
        ("crash", ("note:", "remark:"), "Order has no field 'note'"),
        ("log", ("FEE = 1", "FEE = 2"), "changed the attribute 'total'"),
        ("log", ("cents - rebate", "cents + rebate"), "changed the attribute 'total'"),
        ("log", ("return len", "return 1 + len"), "changed the results"),
        ("snapshot", REQUIRED_FIELD, "missing required field `currency`"),
        ("snapshot", ("note:", "remark:"), "Order has no field 'note'"),
        ("snapshot", ("orders", "sales"), "renamed to 'sales'"),
        ("snapshot", ("total: int = 5", "total: str = ''"), "Shop.total cannot be loaded"),
    ],
)
def test_lossy_version_is_refused_and_rollback_works(written, tmp_path, form, edits, cause):
    base = shutil.copytree(written / form, tmp_path / form)
    before = content(base)
    with pytest.raises(ReplayError, match=cause):
        run(reopen(base, version(*edits).Shop()))
    assert content(base) == before
    assert run(reopen(base, version().Shop())) == TRADED


@pytest.mark.costly(6)
@pytest.mark.parametrize("form", ["log", "snapshot"])
@pytest.mark.parametrize(
    "edits",
    [
        NEW_FIELD,
        NEW_METHOD,
        ("int = 5", "int = 5\n    tax: int = 19"),
        ("int = 5", "int = 6"),
        ("rebate: int)", "rebate: int, tax: int = 0)"),
        ("copies: int = 1", "copies: int = 2"),
        ("copies: int = 1", "copies: int"),
        ('"none"', '"n/a"'),
        ("rebate", "discount"),
        ("Order", "Purchase"),
        ("cents - rebate + FEE", "FEE + cents - rebate"),
    ],
)
def test_compatible_version_and_its_rollback_keep_the_state(written, tmp_path, form, edits):
    base = shutil.copytree(written / form, tmp_path / form)
    assert run(reopen(base, version(*edits).Shop())) == TRADED
    assert run(reopen(base, version().Shop())) == TRADED


@pytest.mark.parametrize("edits", [('"none"', '"n/a"'), (NOTE, "note: str"), ("= 5", "= 6")])
def test_defaults_can_change_after_a_snapshot(written, tmp_path, edits):
    base = shutil.copytree(written / "snapshot", tmp_path / "copy")
    assert run(reopen(base, version(*edits).Shop())) == TRADED


@pytest.mark.slow
def test_removed_attribute_is_kept_until_retired(written, tmp_path):
    base = shutil.copytree(written / "snapshot", tmp_path / "copy")
    removed = ("total: int = 5", "")
    assert "total" not in run(reopen(base, version(*removed).Shop(), vars))
    assert run(reopen(base, version().Shop())) == TRADED
    retired = version(*removed, NOTE, "", "(Machine", '(Machine, retired=["total", "Order.note"]')
    run(reopen(base, retired.Shop(), vars))
    assert run(reopen(base, version().Shop())) == ([(7, "none"), (8, "none")], 5)


def test_loss_can_be_accepted_explicitly(written, tmp_path):
    base = shutil.copytree(written / "log", tmp_path / "copy")
    shop = version("def place", "def order").Shop
    assert run(reopen(base, shop(), settings=replace(STEADY, verify_replay=False))) == ([], 13)
    assert run(reopen(base, shop())) == ([], 13)


def test_corrupt_records_are_ignored(written, tmp_path):
    base = shutil.copytree(written / "log", tmp_path / "copy")
    path, rng = base / "a" / records.PROGRAM, Random(1)
    data = path.read_bytes()
    assert records.read(RealFiles(), str(path), records.Program)
    for cut in rng.sample(range(len(data)), 40):
        path.write_bytes(data[:cut] + rng.randbytes(rng.choice([0, 3, 300])))
        assert records.read(RealFiles(), str(path), records.Program) is None
    assert run(reopen(base, version().Shop())) == TRADED


@pytest.mark.slow
def test_invalid_call_fails_only_for_its_client_and_is_never_applied_later(tmp_path):
    invalid = [["clear", [], {}], ["pay", ["x", 1], {}], ["count", [], {"\0": "x"}], 7, [[], 1, 2]]

    async def main():
        app, handler = version(), Told()
        async with (
            cluster(tmp_path, "a", state=app.Shop(), settings=LOG_ONLY, handler=handler) as members,
            Admin(members["a"], address="127.0.0.1:0") as admin,
            Client([str(admin.address)], "shop") as client,
        ):
            await trade(members["a"], app)
            for change, sender in itertools.product(invalid, (client, members["a"])):
                with pytest.raises(ApplyError, match="invalid call of Shop"):
                    await sender.submit(change)
            failed, count = await client.submit_all([invalid[0], ["count", [], {}]])
            assert (failed.kind, count) == ("InvalidChangeError", 2)
            assert handler.commits[1][1] == [["pay", [10, 3], {}]]
        assert await reopen(tmp_path, version(*NEW_METHOD).Shop()) == TRADED

    run(main())


@pytest.mark.slow
def test_documented_procedure_replaces_a_method_and_admits_a_new_member(tmp_path):
    charge = "    def charge(self, cents: int):\n        self.total += cents\n\n    def count"
    first = version()
    added = version("    def count", charge, *NEW_FIELD)
    removed = version("    def count", charge, *NEW_FIELD, "def pay", "def _gone", "= 5", "= 0")

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, first)
            for name, app in [("c", added), ("c", first), *((name, added) for name in "abc")]:
                await deploy(members, name, app.Shop())
                await trade(members[name], app)
            await members["a"].call(added.Shop.charge, 100)
            for name in "abc":
                await members[name].read(vars)
                await deploy(members, name, removed.Shop())
                await members[name].call(removed.Shop.charge, 100)
            await members.start("d", state=removed.Shop())
            await members["a"].add_participant(members.member("d"))
            for name in "abcd":
                assert await members[name].read(summary) == (TRADED[0] * 5, 445)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", ["clean stop", "call"])
def test_only_voter_can_remove_a_method_once_it_has_taken_a_snapshot(tmp_path, snapshot):
    app, removed = version(), version("(Machine", "(Machine, version=2", "def pay", "def _gone")
    killed = replace(LOG_ONLY, snapshot_replay_seconds=600)

    async def main():
        async with cluster(tmp_path, "a", state=app.Shop(), settings=killed) as members:
            await trade(members["a"], app)
        with pytest.raises(ReplayError, match=r"no method 'pay'.*take a snapshot"):
            await reopen(tmp_path, removed.Shop())
        settings = replace(killed, snapshot_on_close=snapshot == "clean stop")
        async with cluster(tmp_path, settings=settings) as members:
            member = await members.start("a", state=app.Shop())
            if snapshot == "call":
                await member.snapshot()
        assert await reopen(tmp_path, removed.Shop()) == TRADED

    run(main())


@pytest.mark.slow
def test_old_member_is_repaired_after_a_call_of_a_newer_method(tmp_path):
    new = version(*NEW_METHOD)

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, new)
            await deploy(members, "c", version().Shop())
            await members["a"].call(new.Shop.clear)
            assert await members["c"].read(summary) == ([], 0)
            assert "no method 'clear'" in members["c"].status().divergence

    run(main())


@pytest.mark.slow
def test_old_member_serves_nothing_rather_than_lose_a_newer_field(tmp_path):
    new = version(*NEW_FIELD)

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, new)
            await deploy(members, "c", version().Shop())
            await members["a"].call(new.Shop.place, new.Order(1, currency="USD"))
            await until(lambda: "cannot be installed" in members["c"].status().divergence)
            with pytest.raises(DivergedError, match="no field 'currency'"):
                await members["c"].read(summary)
            await deploy(members, "c", new.Shop())
            assert vars(members["c"].state) == vars(members["a"].state) != vars(new.Shop())

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("master", "ac")
def test_call_that_would_stop_the_majority_is_rejected(tmp_path, master):
    new = version(*NEW_METHOD, *NEW_FIELD, "rebate: int)", "rebate: int, tax: int = 0)")
    premature = [
        (new.Shop.clear, (), "no method 'clear'"),
        (new.Shop.pay, (1, 2, 3), "too many positional"),
        (new.Shop.place, (new.Order(1, currency="USD"),), "no field 'currency'"),
    ]

    async def main():
        async with cluster(tmp_path) as members:
            state = new.Shop()
            await form_cluster(members, version())
            await deploy(members, "c", state)
            if master == "c":
                await members["a"].transfer_master("c")
            for method, arguments, cause in premature:
                with pytest.raises(ApplyError, match=f"'[ab]' runs another version.*{cause}"):
                    await members["c"].call(method, *arguments)
            await trade(members["c"], new)
            for name in "ab":
                assert await members[name].read(summary) == TRADED
                await deploy(members, name, new.Shop())
            for method, arguments, _ in premature:
                await members["c"].call(method, *arguments)

    run(main())


@pytest.mark.slow
def test_members_with_different_defaults_use_those_of_the_caller(tmp_path):
    old, new = version(), version("copies: int = 1", "copies: int = 10")

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, old)
            await deploy(members, "c", new.Shop())
            await members["a"].call(old.Shop.place, old.Order(1))
            await members["c"].call(new.Shop.place, new.Order(1))
            for name in "abc":
                assert await members[name].read(lambda shop: len(shop.orders)) == 11

    run(main())


def returning(compute):
    class Returning(Book):
        def apply(self, change, context):
            return compute(change)

    return Returning()


def failing(text):
    def fail(change):
        raise ValueError(text)

    return returning(fail)


async def crashed_copy(base, state):
    """Apply one change, and copy the directory while its commit hint still lags."""
    async with cluster(base / "running", "a", state=state) as members:
        await members["a"].submit_all([1])
        path = f"{members.directory('a')}/{records.CHECKPOINTS}"
        await until(lambda: records.read(RealFiles(), path, list[records.Checkpoint]))
        shutil.copytree(members.directory("a"), base / "a")


def test_custom_state_with_other_results_is_refused_after_a_crash(tmp_path):
    run(crashed_copy(tmp_path, returning(lambda change: change + 1)))
    with pytest.raises(ReplayError, match="changed the results of Returning"):
        run(reopen(tmp_path, returning(lambda change: change + 2), vars))


def test_changed_error_text_is_accepted(tmp_path):
    run(crashed_copy(tmp_path, failing("old wording")))
    assert run(reopen(tmp_path, failing("new wording"), vars))


def test_unchanged_nondeterministic_program_starts_and_logs_an_error(tmp_path, caplog):
    numbers = itertools.count()

    def compute(change):
        return next(numbers)

    async def main():
        async with cluster(tmp_path, "a", state=returning(compute), settings=LOG_ONLY) as members:
            await members["a"].submit(1)
        await reopen(tmp_path, returning(compute), vars)

    run(main())
    assert "the state machine is not deterministic" in caplog.text


@pytest.mark.slow
def test_diverged_member_starts_with_the_correct_program(tmp_path):
    async def main():
        async with cluster(tmp_path, "abc") as members:
            await deploy(members, "c", returning(str))
            await members["a"].submit(["x", 1])
            await until(lambda: members["c"].status().divergences)
            await deploy(members, "c", Book())
            assert members.x("c") == 1

    run(main())


def test_fingerprint_ignores_objects_of_other_packages():
    edits = ("FEE = 1", "import prometheus_client as p; FEE = p.Counter('fee', '', registry=None)")
    assert fingerprint(version(*edits).Shop()) == fingerprint(version(*edits).Shop())


def test_fingerprint_ignores_layout_and_comments():
    assert fingerprint(version().Shop()) == fingerprint(version("\n\n", "\n# remark\n\n").Shop())


@pytest.mark.slow
def test_feature_level_is_visible_and_allows_results_of_4_mib(tmp_path):
    async def main():
        async with cluster(tmp_path, "ab", state=returning(bytes)) as members:
            assert members.make("c").feature_level == 0
            assert len(await members["b"].submit(4 * 2**20 - 5)) == 4 * 2**20 - 5
            with pytest.raises(ApplyError, match="exceeds MAX_RESULT_BYTES"):
                await members["b"].submit(4 * 2**20 - 4)
            assert members["a"].feature_level == members["b"].feature_level == FEATURE_LEVEL

    run(main())


@pytest.mark.slow
def test_a_class_is_deployed_after_the_feature_level_has_risen(tmp_path, monkeypatch):
    async def main():
        app = version()
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            with monkeypatch.context() as patch:
                patch.setattr("clusterconsensus.consensus.master.FEATURE_LEVEL", FEATURE_LEVEL - 1)
                await members.form("a", state=app.Shop())
                await trade(members["a"], app)
            await deploy(members, "a", app.Shop())
            await deploy(members, "a", version(*NEW_METHOD).Shop())
            assert await members["a"].read(summary) == TRADED

    run(main())


PROGRAM_WITH_SETS = """
import pydantic
from clusterconsensus import Machine
from clusterconsensus.runtime.versions.replay.program import program_of

class User(pydantic.BaseModel):
    roles: set[str] = {"read", "write", "admin", "%s"}

class Users(Machine):
    users: dict[str, User] = {}

print(program_of(Users()))
"""


@pytest.mark.slow
def test_program_does_not_depend_on_the_order_of_sets():
    def program(role, seed):
        command = [sys.executable, "-c", PROGRAM_WITH_SETS % role]
        return process_output(command, env=os.environ | {"PYTHONHASHSEED": seed})

    assert program("audit", "1") == program("audit", "2") != program("other", "1")
