"""``status``, the page and the alerts while a cluster of real processes grows and shrinks."""

import asyncio
import json
import random
import re
import shutil
import signal

import pytest

from clusterconsensus.sync import StoreClient
from tests.admin.browser import browser, needs_browser, until_shown
from tests.monitoring.alerts import Alerts
from tests.support.patience import eventually
from tests.system.cluster_lifecycle.disks import Disks
from tests.system.cluster_lifecycle.served import Served

pytestmark = pytest.mark.skipif(
    not hasattr(signal, "SIGKILL"), reason="there is no kill -9 on this system"
)

PROGRESS = r"\d\.\d of \d\.\d MiB \(\d+ %\), about .+ left"


class Started(Served):
    """Members that the test starts itself. The first time, a's member list has only itself."""

    def __init__(self, base, names, settings="keep_log_entries=1"):
        self.options = {name: {"set": settings} for name in names}
        super().__init__(base, names, options=self.options)

    def __enter__(self):
        return self

    def start_alone(self):
        self.options["a"]["members"] = f"a={self.addresses['a']}"
        self.start("a")
        del self.options["a"]["members"]
        self.must("kv", "put", "color", "red")

    def must(self, *arguments):
        done = self.command(*arguments)
        assert done.returncode == 0, done
        return done.stdout

    def add(self, name, *options):
        return self.command("member", "add", name, self.addresses[name], *options)

    def verdict(self):
        """Return the exit status and the findings of ``status``, and the alerts that will fire."""
        done, alerts = self.command("status", "--json"), Alerts()
        alerts.take(0.0, self.metrics())
        texts = [each["text"] for each in json.loads(done.stdout)["findings"]]
        return done.returncode, texts, [name for name, _ in alerts.pending]

    def until_texts(self, condition):
        return self.until(
            "a",
            lambda view: view.is_complete and condition([each["text"] for each in view.findings]),
        )

    def until_well(self):
        self.until_texts(lambda texts: not texts)
        assert self.verdict() == (0, [], [])

    def restore(self, base):
        """Restore a backup of a, and start it with the full member list."""
        self.must("snapshot", "save", str(base / "backup"))
        self.kill("a")
        shutil.rmtree(self.directories["a"])
        names = ("--cluster", "store", "--name", "a", "--address", self.addresses["a"])
        self.must("snapshot", "restore", str(base / "backup"), str(self.directories["a"]), *names)
        self.start("a")
        self.must("kv", "get", "color")

    def compact_log(self, base):
        """Write about 1 MiB, so that a new member needs a snapshot."""
        rng = random.Random(1)
        with StoreClient([self.clients["a"]]) as store:
            for number in range(3):  # the log is dropped up to the older of two snapshots
                for part in range(3):
                    store.put(f"large/{number}/{part}", rng.randbytes(120_000))
                self.must("snapshot", "save", str(base / f"{number}.snap"))


@pytest.mark.slow
def test_restored_cluster_is_unhealthy_until_its_members_are_added(tmp_path):
    with Started(tmp_path, "abc") as served:
        served.start_alone()
        served.until_well()
        served.restore(tmp_path)
        status, texts, alerts = served.verdict()
        assert (status, len(texts), alerts) == (1, 3, ["TooFewVoters"])
        assert texts[0].endswith(f"`clusterconsensus member add b {served.addresses['b']}`")
        assert texts[2].startswith("the cluster has only 1 voter")
        assert f"\n  {texts[0]}\n" in served.command("status").stdout, "one line in a pipe"
        served.start("b", "c")
        assert served.add("b").returncode == 0
        assert served.verdict()[::2] == (1, ["TooFewVoters"])
        assert served.add("c").returncode == 0
        served.until_well()


@pytest.mark.slow
def test_removal_is_reported_only_if_it_costs_fault_tolerance(tmp_path):
    with Started(tmp_path, "abcd") as served:
        served.start(*"abcd")
        served.must("member", "remove", "d")
        served.kill("d")
        served.until_well()
        served.must("member", "remove", "c")
        served.kill("c")
        served.until_texts(lambda texts: "only 2 voters" in str(texts))
        assert served.verdict()[::2] == (1, ["TooFewVoters"])


@pytest.mark.slow
def test_learner_does_not_hide_a_removal_that_leaves_two_voters(tmp_path):
    with Started(tmp_path, "abcd") as served:
        served.start(*"abcd")
        served.must("member", "demote", "d")
        served.must("member", "remove", "c")
        served.kill("c")
        served.until_texts(lambda texts: "c is on the member list" in str(texts))
        assert served.verdict()[::2] == (1, ["TooFewVoters"])


@pytest.mark.slow
def test_member_that_a_restore_retired_is_missing_until_it_is_added(tmp_path):
    with Started(tmp_path, "abcd") as served:
        served.start(*"abcd")
        served.until_well()
        served.must("snapshot", "save", str(tmp_path / "backup"))
        for name in "abcd":
            served.kill(name)
            shutil.rmtree(served.directories[name])
        names = ("--cluster", "store", "--name", "a", "--address", served.addresses["a"])
        directory = str(served.directories["a"])
        served.must("snapshot", "restore", str(tmp_path / "backup"), directory, *names)
        served.start(*"abc")
        assert [served.add(name).returncode for name in "bc"] == [0, 0]
        for master in "ab":
            served.must("master", "transfer", master)
            served.until_texts(lambda texts: "d is on the member list" in str(texts))
            assert served.verdict()[::2] == (0, ["TooFewVoters"])
        served.start("d")
        assert served.add("d").returncode == 0
        served.must("member", "remove", "d")
        served.kill("d")
        served.until_well()


@pytest.mark.slow
def test_snapshot_transfer_shows_progress_and_outlasts_the_default_timeout(tmp_path, capfd):
    settings = "catch_up_bytes_per_second=32KiB,chunk_bytes=16KiB,keep_log_entries=1"
    with Started(tmp_path, "ab", settings) as served:
        served.start_alone()
        served.start("b")
        served.compact_log(tmp_path)
        late = served.add("b", "--timeout", "5")
        assert late.returncode == 5
        assert re.search(f"b is receiving a snapshot: {PROGRESS}", late.stderr), late
        shown = served.must("status")
        assert re.search(f"b is receiving a snapshot: {PROGRESS}", shown), shown
        assert re.search(f"b: it is joining the cluster from a snapshot: {PROGRESS}", shown), shown
        assert "no cluster" not in shown

        served.kill("a")
        served.until("b", lambda view: "transfer is waiting for a master" in str(view.findings))
        served.start("a")
        added = served.add("b")
        assert added.returncode == 0, added
        assert re.fullmatch(f"(b is receiving a snapshot: {PROGRESS}\n)+added b\n", added.stdout)
    log = capfd.readouterr().err
    for name in "ab":
        assert re.search(f"{name}: snapshot transfer to member b: {PROGRESS}", log)


@pytest.mark.slow
def test_full_disk_is_listed_before_its_effects(tmp_path):
    try:
        disks = Disks(tmp_path / "disks", "c")
    except OSError as error:
        pytest.skip(str(error))
    with disks, Started(tmp_path, "abc", "segment_bytes=1MiB") as served:
        served.directories["c"] = disks.place("c") / "data"
        served.start(*"abc")
        served.until_well()
        served.must("master", "transfer", "c")  # it then cannot store its promise to a successor
        disks.fill("c")
        with StoreClient([served.clients["a"]]) as store:
            for number in range(12):
                store.put(f"large/{number}", bytes(300_000))
        served.until_texts(lambda texts: "2 of 3 voters are left" in str(texts))
        status, texts, alerts = served.verdict()
        assert (status, "DiskFull" in alerts) == (1, True)
        assert texts[0].startswith("c: its disk is full. Free space on the disk of /"), texts
        disks.free("c")
        served.until_well()


@pytest.mark.slow
@needs_browser
def test_page_lists_the_same_problems_as_status(tmp_path):
    items = "[...document.querySelectorAll('#findings li')].map((item) => item.textContent)"

    async def until_same(page, served, count):
        async def is_same():  # the page may still show a step of the last change
            texts = (await asyncio.to_thread(served.verdict))[1]
            texts = [text.replace("`", "") for text in texts]  # the page shows commands as code
            return len(texts) == count and await page.evaluate(items) == texts

        await eventually(is_same)

    async def main(served):
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://{served.clients['a']}/")
            await until_shown(page, "header", "Action required", "only 1 voter")
            await until_same(page, served, 3)
            await until_shown(page, "#findings code", "clusterconsensus member add")
            for name in "bc":
                assert (await asyncio.to_thread(served.add, name)).returncode == 0
            await until_same(page, served, 1)
            await until_shown(page, "header", "Needs attention", "c did not answer (")
            [text] = await page.evaluate(items)
            assert text in await asyncio.to_thread(served.must, "status")
            await asyncio.to_thread(served.must, "member", "demote", "c")
            await until_shown(page, "header", "only 2 voters", "c did not answer (")
            await until_same(page, served, 2)

    with Started(tmp_path, "abc") as served:
        served.start_alone()
        served.restore(tmp_path)
        served.options["c"]["client"] = served.ports.take()  # unknown to the others
        served.start("b", "c")
        asyncio.run(asyncio.wait_for(main(served), 140))
