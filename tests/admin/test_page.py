"""The admin page in a real browser: live failover of real processes, and layout with long names."""

import asyncio
import random
import signal
from pathlib import Path

import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.cli.demo.cluster import Cluster, ClusterMember
from clusterconsensus.cli.demo.member import CLUSTER
from clusterconsensus.client import Client
from tests.admin.browser import CUT_OFF, browser, needs_browser, until_shown
from tests.participant import helpers
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

LONG_NAMES = ("orders-consensus-0", "ip-10-0-12-117.eu-central-1.compute.internal", 64 * "x")


CLOCK_LABELS = """
import("./charts.js").then(async ({ Charts, Times }) => {
  const times = new Times();
  for (let time = 100; time <= 1000; time++) {
    times.add("a", { time, master: "a", instance: 1, changes_per_second: 1, behind: {} });
  }
  const place = document.createElement("div");
  document.body.append(place);
  const charts = new Charts(place);
  const found = [];
  for (const width of [260, 300, 400, 700]) {
    place.style.width = `${width}px`;
    for (const span of [60, 300, 900]) {
      charts.draw(times.latest(span), [{ id: "a", variable: "--member-0" }]);
      await new Promise(requestAnimationFrame);
      found.push(...charts.charts.map(({ plot }) => plot.axes[0]._splits.length));
    }
  }
  place.remove();
  return found;
})
"""
"""Counts the time axis labels in charts of many widths and time spans."""


async def another_leads(cluster: Cluster, member: ClusterMember) -> ClusterMember:
    """Transfer leadership away from this member if it has it, and return the master."""
    while (master := await cluster.master()) is member:
        async with Client(cluster.dashboards[member.id], CLUSTER) as client:
            await client.transfer_master()
    return master


@pytest.mark.slow
@needs_browser
def test_page_shows_failover_live(tmp_path: Path) -> None:
    async def main() -> None:
        ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        cluster = Cluster(tmp_path, 3, random.Random(), False, ended, dashboard=True)
        shown_by = cluster.members[0]
        try:
            await cluster.found()
            async with browser(tmp_path / "browser") as page:
                await page.open(f"http://{cluster.dashboards[shown_by.id]}/")
                await until_shown(page, "#verdict", "All is well")
                await until_shown(page, "#members", "master", "follower")
                old = await another_leads(cluster, shown_by)
                await until_shown(page, "#summary", f"{old.id} has been master", "3 voters")
                old.process.send_signal(signal.SIGKILL)
                await old.process.wait()
                await until_shown(
                    page, "#summary", "has been master", without=f"{old.id} has been master"
                )
                await until_shown(page, "#findings", f"{old.id} has not answered", "2 of 3 voters")
                await until_shown(page, "#events", "became master with ballot", "has no master")
                await until_shown(page, "#members", "unreachable", "Connection refused")
                await old.process.start()
                await until_shown(page, "#verdict", "All is well")
                assert not await page.text("#findings")
                refused = [text for text in page.complaints if "favicon" not in text]
                assert not refused, "the page works without errors"
        finally:
            for member in cluster.members:
                member.process.send_signal(signal.SIGKILL)
                await member.process.wait()

    asyncio.run(asyncio.wait_for(main(), 140))


COUNT_MASTERS = """
window.mostMasters = 0;
new MutationObserver(() => {
  mostMasters = Math.max(mostMasters, document.querySelectorAll("#members .master").length);
}).observe(document.getElementById("members"), { childList: true });
"""


@pytest.mark.slow
@needs_browser
def test_page_shows_one_master_and_marks_the_frozen_one(tmp_path):
    async def main(served):
        master = served.until("a", lambda view: view.master).master["member"]["id"]
        other = next(name for name in "abc" if name != master)
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://{served.clients[other]}/")
            await until_shown(page, "#members", "master", without="unreachable")
            await page.evaluate(COUNT_MASTERS)
            served.processes[master].send_signal(signal.SIGSTOP)
            try:
                # The relay's own timeout, which comes much later, gives another reason.
                await until_shown(page, "#members", "unreachable", "no current status")
                await until_shown(page, "#summary", "has been master", without=f"{master} has been")
            finally:
                served.processes[master].send_signal(signal.SIGCONT)
            await until_shown(page, "#members", "master", without="no status")
            assert await page.evaluate("mostMasters") == 1

    with Served(tmp_path, "abc") as served:
        asyncio.run(asyncio.wait_for(main(served), 140))


@pytest.mark.slow
@needs_browser
def test_long_member_names_are_not_clipped(tmp_path: Path) -> None:
    async def main(served: Served) -> None:
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://{served.clients[LONG_NAMES[0]]}/")
            await until_shown(page, "#members", *LONG_NAMES, "master")
            served.kill(LONG_NAMES[-1])
            await until_shown(page, "#members", "Connection refused")
            await until_shown(page, "#events", *LONG_NAMES)
            for width in (1280, 1100, 768, 390):
                await page.resize(width, 900)
                deadline = asyncio.get_running_loop().time() + PATIENCE
                while cut_off := await page.evaluate(CUT_OFF):  # the charts follow a little later
                    assert asyncio.get_running_loop().time() < deadline, (width, cut_off)
                    await asyncio.sleep(0.05)

    with Served(tmp_path, LONG_NAMES) as served:
        asyncio.run(asyncio.wait_for(main(served), 140))


@pytest.mark.slow
@needs_browser
def test_diagram_and_chart_labels_are_distinguishable(tmp_path: Path) -> None:
    labels = {
        ("a", "b", "c"): ["a", "b", "c"],
        ("db-1", "db-2"): ["db-1", "db-2"],
        ("alpha", "beta"): ["alp…", "beta"],
        ("orders-consensus-0", "orders-consensus-1"): ["0", "1"],
        ("node10", "node11", "node9"): ["10", "11", "9"],
        ("ip-10-0-12-117.internal", "ip-10-0-12-9.internal"): ["117", "9"],
        ("orders-0", "orders-1", "x" * 64): ["…s-0", "…s-1", "…xxx"],
        ("rack-1-host-1", "rack-1-host-2", "rack-2-host-1"): ["1", "2", "3"],
        ("orders-consensus-0",): ["ord…"],
    }

    async def main(served: Served) -> None:
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://{served.clients['a']}/")
            await until_shown(page, "#members", "master")
            for names, expected in labels.items():
                drawn = f"import('./links.js').then(({{ labels }}) => labels({list(names)}))"
                assert await page.evaluate(drawn) == expected
            assert min(await page.evaluate(CLOCK_LABELS)) >= 2

    with Served(tmp_path, "a") as served:
        asyncio.run(asyncio.wait_for(main(served), 140))


@pytest.mark.slow
@needs_browser
def test_disconnected_page_does_not_show_stale_healthy_verdict(tmp_path: Path) -> None:
    async def main(served: Served) -> None:
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://{served.clients['a']}/")
            await until_shown(page, "#verdict", "All is well")
            served.kill("a")
            await until_shown(page, "#verdict", "No connection")
            drawn_again = "document.forms.spans.dispatchEvent(new Event('change'))"
            verdict = "document.getElementById('verdict').textContent"
            assert "No connection" in await page.evaluate(f"{drawn_again}, {verdict}")

    with Served(tmp_path, "a") as served:
        asyncio.run(asyncio.wait_for(main(served), 140))


VERDICT_AFTER = """{
  const now = Date.now;
  Date.now = () => now() + %d;
  document.forms.spans.dispatchEvent(new Event("change"));
  Date.now = now;
  document.getElementById("verdict").textContent;
}"""
"""Returns the verdict after this many milliseconds without an event."""


@pytest.mark.slow
@needs_browser
def test_page_of_a_frozen_member_warns_after_four_seconds_and_recovers(tmp_path: Path) -> None:
    async def main(served: Served) -> None:
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://{served.clients['a']}/")
            await until_shown(page, "#verdict", "All is well")
            assert "No connection" in await page.evaluate(VERDICT_AFTER % 4000)
            await until_shown(page, "#verdict", "All is well")
            served.processes["a"].send_signal(signal.SIGSTOP)
            try:
                await until_shown(page, "header", "No connection", "last updated", without="live")
            finally:
                served.processes["a"].send_signal(signal.SIGCONT)
            await until_shown(page, "header", "All is well", "live")

    with Served(tmp_path, "a") as served:
        asyncio.run(asyncio.wait_for(main(served), 140))


@pytest.mark.slow
@needs_browser
def test_members_without_a_listener_are_shown_as_the_others_see_them(tmp_path, monkeypatch):
    monkeypatch.setattr(Admin, "_default_admin_address", lambda *_: "")

    async def main():
        async with (
            helpers.cluster(tmp_path, "abc") as held,
            Admin(held["a"], address=held.ports.take()) as of_master,
            Admin(held["b"], address=held.ports.take()) as of_follower,
            browser(tmp_path / "browser") as page,
        ):
            await page.open(f"http://{of_follower.address}/")
            await until_shown(page, "#members", "master", "unknown", without="unreachable")
            await page.open(f"http://{of_master.address}/")
            await until_shown(page, "#members", "connected", "no admin", without="unreachable")
            await until_shown(page, "#verdict", "All is well")
            await held.stop("c")
            await until_shown(page, "#members", "connected", "unreachable")

    asyncio.run(main())
