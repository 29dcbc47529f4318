"""Directories of 0.11.0 keep the values that only their file ``defaults`` records."""

import json
import os
import pickle
import sys
from contextlib import ExitStack

import pytest

from clusterconsensus import Member, Participant, ReplayError
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.disaster_recovery import recover
from clusterconsensus.storage.identity import DEFAULTS
from tests.harness.commands import process_output
from tests.harness.ports import free_ports
from tests.harness.processes import PIPES, ROOT, Process
from tests.harness.waiting import until
from tests.machine.released_shops import EDITS, ORDER, RETYPED, SELL, shop
from tests.machine.shops import Shops
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import unpacked

pytestmark = [pytest.mark.slow, pytest.mark.needs("git")]

RELEASE = "0d2792a5"
PROGRAM = [sys.executable, "-m", "tests.machine.released_shops"]
FILE = f"/data/{DEFAULTS}"


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpacked(RELEASE, tmp_path_factory)


def options(source):
    return {"cwd": ROOT, "env": os.environ | {"PYTHONPATH": str(source)}}


@pytest.fixture(scope="module")
def disks(released):
    process_output([*PROGRAM, "prepare", released / "disks"], **options(released))
    return pickle.loads((released / "disks").read_bytes())


def run(prepared, scenario):
    """Run a scenario on a disk of the release, before any member has started on it."""

    async def replace_disk(shops):
        shops.processes["a"].crash()
        shops.disks["a"].restore_image(image)
        shops.shown = dict(shown)
        await scenario(shops)

    image, shown = prepared
    assert FILE in image.files
    Shops("a", shop(ORDER, 1)).run(replace_disk)


@pytest.mark.parametrize("last", [2, 3], ids=["changed with the upgrade", "changed before"])
@pytest.mark.parametrize("edit", EDITS)
def test_upgrade_saves_the_recorded_values_and_leaves_the_file(disks, edit, last):
    async def scenario(shops):
        version, content = shop(EDITS[edit], 3, more=SELL), shops.disks["a"].read(FILE)
        await shops.restart("a", version, crashes=True)
        for _ in range(2):
            await shops.restart("a", version)
            await shops.check("a")
        assert shops.disks["a"].read(FILE) == content
        shops.restore("r", await shops.backup("a"), version)
        await shops.on("r", Participant.start)
        await shops.check("r")

    run(disks[edit, last], scenario)


def test_recorded_value_that_does_not_fit_refuses_only_the_new_class(disks):
    async def scenario(shops):
        with pytest.raises(ReplayError, match=r"Order\.size has changed"):
            await shops.restart("a", shop(RETYPED, 3, more=SELL))
        await shops.restart("a", shop(RETYPED, 2, more=SELL))
        await shops.check("a")

    run(disks["retyped", 2], scenario)


def test_without_the_file_the_previous_signatures_refuse_a_changed_default(disks):
    async def scenario(shops):
        records.write(shops.disks["a"], "/data", DEFAULTS, "corrupt", sync=True)
        with pytest.raises(ReplayError, match=f"{FILE} is corrupt"):
            await shops.restart("a", shop(ORDER, 2, more=SELL))
        shops.disks["a"].remove(FILE)  # as in a directory of 0.10.0
        shops.disks["a"].sync_directory("/data")
        with pytest.raises(ReplayError, match=r"Order\.currency has changed"):
            await shops.restart("a", shop(ORDER, 3, more=SELL))
        for number in (2, 3):
            await shops.restart("a", shop(ORDER, number, more=SELL))
            await shops.check("a")

    run(disks["plain", 2], scenario)


def test_recovered_directory_keeps_the_recorded_values(disks):
    async def scenario(shops):
        disk = shops.disks["a"]
        for source, target, digit in (("/data", "/new", "1"), ("/new", "/data", "2")):
            ids = {"cluster": "deploys", "cluster_id": digit * 32, "disk_id": digit * 32}
            recover(disk, source, target, member=Member("a", "a"), segment_bytes=65536, **ids)
            for name in disk.list_directory(source):
                disk.remove(f"{source}/{name}")
        await shops.restart("a", shop(ORDER, 4, more=SELL))
        await shops.check("a")

    run(disks["plain", 3], scenario)


def test_values_survive_an_upgrade_of_real_processes(released, tmp_path):
    def start(name, source, number):
        if name in running:
            running[name].end()
        command = [*PROGRAM, "serve", name, tmp_path / name, json.dumps(addresses), number]
        log = tmp_path / f"{name}.log"
        running[name] = stack.enter_context(Process(command, log, **PIPES, **options(source)))

    def ask(name, expression):
        running[name].write_line(expression.encode())
        return json.loads(running[name].read_line())

    def currencies(name):
        query = "lambda shop: [each.currency for each in shop.orders]"
        return ask(name, f"member.read({query}, timeout={PATIENCE})")

    def place(name):
        ask(name, f"member.submit(['place', [[dict(name='x')]], dict()], timeout={PATIENCE})")

    def has_saved(name):
        return any((tmp_path / name).glob("snapshot-*.snap"))

    running, current = {}, ROOT / "src"
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    with ExitStack() as stack:
        for number in (1, 2, 3):
            for name in "abc":
                start(name, released, number)
            if number == 1:
                place("a")
            else:
                assert [currencies(name) for name in "abc"] == [["EUR"]] * 3
        assert not any(map(has_saved, "abc"))
        expected = ["EUR"]
        for process in running.values():
            process.end()
        for name in "abc":
            start(name, current, 3)
        for name in "abc":
            place(name)
            expected.append("USD")
            assert currencies(name) == expected
            until(lambda name=name: has_saved(name), "a snapshot")
        assert [currencies(name) for name in "abc"] == [expected] * 3
