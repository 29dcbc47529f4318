"""``status``, the admin page and the alerts describe real processes correctly in common operational
incidents.
"""

import json
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus.cli.cluster_view import ClusterView
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.monitoring.alerts import Alerts
from tests.participant.helpers import Ports
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.disks import Disks
from tests.system.cluster_lifecycle.served import Served
from tests.transport import certificates

pytestmark = pytest.mark.skipif(
    not hasattr(signal, "SIGKILL"), reason="there is no kill -9 on this system"
)

AGAIN_SECONDS = 0.5
"""The polling interval; each query puts load on all members."""
SCRAPE_SECONDS = 1.0
TOLD_OF_REMOVAL_SECONDS = 10.0
"""For how long a master still sends to a disk that was replaced (M8)."""


def is_well(watched: ClusterView) -> bool:
    return watched.is_complete and watched.master is not None and not watched.findings


def says(text: str) -> Callable[[ClusterView], bool]:
    """Return whether there is a finding of that kind."""
    return lambda watched: any(text in finding["text"] for finding in watched.findings)


def statuses(served: Served) -> Iterator[tuple[int, dict[str, Any]]]:
    """Run the command repeatedly, yielding its output and exit status."""
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        reported = served.command("status", "--output", "json")
        yield reported.returncode, json.loads(reported.stdout)
        time.sleep(AGAIN_SECONDS)
    raise AssertionError(reported)


def status_until(served: Served, text: str, code: int = 1) -> dict[str, Any]:
    """Poll until there is a finding of that kind (none, for ""); return the output and exit
    status."""
    for ended, said in statuses(served):
        found = [finding["text"] for finding in said["findings"]]
        if any(text in each for each in found) if text else not found:
            assert ended == code, said
            return said
    raise AssertionError("unreachable")


@pytest.mark.slow
def test_status_reports_duplicate_foreign_and_missing_members(tmp_path: Path) -> None:
    with Served(tmp_path, "abc") as served:
        served.until("a", is_well)
        reported = served.command("status")
        assert (reported.returncode, "store: all is well" in reported.stdout) == (0, True)
        assert "unreachable" not in reported.stdout, "all three live on one host"

        start_the_master_twice(served, tmp_path / "empty")
        start_the_master_twice(served, tmp_path / "copy", has_a_copy=True)

        served.stop("b")
        served.start_stranger("b", members=f"b={served.ports.take()}", directory=tmp_path / "other")
        said = status_until(served, "this is a member of another cluster 'store'")
        assert "silent" in said["members"]["b"], "its role there means nothing here"
        served.kill("other b", "c")
        status_until(served, "1 of 3 voters is left, 2 are needed")
        status_until(served, "clusterconsensus recover")


def start_the_master_twice(served: Served, place: Path, *, has_a_copy: bool = False) -> None:
    """Start a duplicate on an empty or copied disk. It must report the conflict, and the master
    must stay."""
    before = served.until("a", is_well).master
    assert before is not None
    name, client = before["member"]["id"], served.ports.take()
    if has_a_copy:
        shutil.copytree(
            served.directories[name], place, ignore=shutil.ignore_patterns("*.new", "workers")
        )
    served.start_stranger(name, directory=place, client=client, listen=served.ports.take())
    whose = f"sent to {served.addresses[name]}: check that this address"
    deadline = time.monotonic() + PATIENCE
    asked = ("status", "--output", "json", "--address", client)
    while whose not in (reported := served.command(*asked).stdout):
        assert time.monotonic() < deadline, reported
        time.sleep(AGAIN_SECONDS)
    served.kill(f"other {name}")
    assert served.command("kv", "put", "color", "red").returncode == 0
    after = served.until("a", is_well).master
    assert after is not None
    assert after["ballot"] == before["ballot"]


@pytest.mark.slow
def test_disk_too_full_for_snapshots_alerts_while_writes_continue(tmp_path: Path) -> None:
    """The member goes on in the space that its journal has."""
    try:
        disks = Disks(tmp_path / "disks", "c")
    except OSError as error:
        pytest.skip(str(error))
    small = {"c": {"set": f"segment_bytes={1 << 20}"}}
    place = {"c": disks.place("c") / "data"}
    with disks, Served(tmp_path, "abc", options=small, directories=place) as served:
        served.until("a", is_well)
        here = ("--address", served.clients["c"])
        assert served.command("kv", "put", "color", "red", *here).returncode == 0
        disks.fill("c")
        saved = served.command("snapshot", "save", str(tmp_path / "backup"), *here)
        assert (saved.returncode, "No space left" in saved.stderr) == (4, True)
        served.until("a", says("c: no snapshot can be taken, and its log grows: "))
        status_until(served, "No space left")
        alerts = Alerts()
        alerts.take(0.0, served.metrics())
        assert set(alerts.pending) == {("SnapshotsFail", "c")}
        assert served.command("kv", "put", "color", "blue", *here).returncode == 0
        assert served.command("kv", "get", "color", *here).stdout == "blue"
        disks.free("c")
        served.until("a", is_well)
        alerts.take(0.0, served.metrics())
        assert not alerts.pending


@pytest.mark.slow
def test_expiring_certificate_appears_in_status_and_alerts(tmp_path: Path) -> None:
    """A member with an expired certificate is unreachable, so the others report it."""

    def write(name: str, days: float, names: Sequence[str] = ()) -> dict[str, object]:
        place = tmp_path / f"{name}.tls"
        tls = certificates.write(place, names or certificates.names_of(name), days=days)
        return {what: getattr(tls, what) for what in ("certificate", "key", "authority")}

    ports = Ports()
    options = {name: {**write(name, days=100), "probes": ports.take()} for name in "abc"}
    reader = write("reader", 1, [CLIENT_NAME.format(permission="read")])
    alerts = Alerts()
    with Served(tmp_path, "abc", options=options) as served:
        for what, file in reader.items():
            served.environment[f"CLUSTERCONSENSUS_{what.upper()}"] = str(file)
        status_until(served, "", code=0)
        alerts.take(0.0, served.metrics())
        assert not alerts.pending

        write("c", days=1 / 1440)
        status_until(served, "c: its certificate expires in ", code=0)
        alerts.take(1.0, served.metrics())
        assert alerts.sent == {("CertificateEnds", "c")}

        write("c", days=5 / 86400)  # one that has expired already would not be used
        said = status_until(served, "c: its certificate has expired: replace the files")
        assert "certificate has expired" in said["members"]["c"]["silent"]
        alerts.take(2.0, served.metrics())
        assert set(alerts.pending) == {("CertificateEnds", "c")}

        write("c", days=100)
        status_until(served, "", code=0)
        alerts.take(3.0, served.metrics())
        assert not alerts.pending
    ports.close()


class Scraper:
    """A model of Prometheus with shortened intervals."""

    def __init__(self, served: Served) -> None:
        self.alerts = Alerts()
        self._served = served
        self._due = 0.0

    def look(self) -> Alerts:
        """Scrape if it is due, and return the alerts."""
        now = time.monotonic()
        if now >= self._due:
            self.alerts.take(now, self._served.metrics())
            self._due = now + SCRAPE_SECONDS
        return self.alerts


@pytest.mark.slow
def test_restart_raises_no_alert_but_dead_member_does_until_replaced(tmp_path: Path) -> None:
    with Served(tmp_path, "abc") as served:
        master = served.until("a", is_well).master
        assert master is not None
        scraper = Scraper(served)
        first = master["member"]["id"]
        for name in (first, "b" if first == "a" else "a"):
            served.stop(name)
            scraper.look()
            served.start(name)
            served.until(name, lambda watched: scraper.look() and is_well(watched))
        assert not scraper.alerts.sent

        served.kill("c")
        served.until("a", lambda _: ("MemberStopped", "c") in scraper.look().pending)
        assert scraper.alerts.sent == {("MemberAway", "c")}, "the other one follows, if this lasts"

        shutil.rmtree(served.directories["c"])
        served.until("a", says("c has not answered the master"))
        served.start("c")
        assert served.command("member", "replace", "c", served.addresses["c"]).returncode == 0
        # It must not be confused with its old incarnation, which never responds again.
        scraper = Scraper(served)
        ends = time.monotonic() + 1.2 * TOLD_OF_REMOVAL_SECONDS
        for watched in served.watch("a"):
            assert not watched.findings
            assert not scraper.look().pending
            if time.monotonic() > ends:
                break
        reported = served.command("status")
        assert (reported.returncode, "store: all is well" in reported.stdout) == (0, True)


@pytest.mark.slow
def test_status_suggests_master_elect_if_only_priority_zero_members_remain(tmp_path: Path) -> None:
    """The electable member has lost its disk. It is queried first, and knows only its member
    list."""
    with Served(tmp_path, "abc") as served:
        served.until("a", is_well)
        if not served.command("master", "show").stdout.startswith("a "):
            assert served.command("master", "transfer", "a").returncode == 0
        for name in "bc":
            assert served.command("member", "priority", name, "0").returncode == 0
        assert served.command("kv", "put", "color", "red").returncode == 0
        served.kill("a")
        shutil.rmtree(served.directories["a"])
        served.start("a")
        status_until(served, "clusterconsensus master elect")
        deadline = time.monotonic() + PATIENCE
        while (reported := served.command("master", "elect")).returncode:
            assert (reported.returncode, "priority 0" in reported.stderr) == (3, True), reported
            assert time.monotonic() < deadline, reported
        assert reported.stdout[0] in "bc"
        assert served.command("kv", "get", "color").stdout == "red"
        assert served.command("kv", "put", "color", "blue").returncode == 0

        lost = ("member", "replace", "a", served.addresses["a"])
        assert "Raise another voter's priority first" in served.command(*lost).stderr
        assert served.command("member", "priority", reported.stdout[0], "1").returncode == 0
        assert served.command(*lost).returncode == 0
        status_until(served, "", code=0)
        assert served.command("kv", "get", "color").stdout == "blue"


@pytest.mark.slow
def test_status_shows_frozen_member_as_unreachable(tmp_path: Path) -> None:
    """Frozen members accept connections but never respond."""
    with Served(tmp_path, "abc") as served:
        served.until("a", is_well)
        assert served.command("kv", "put", "color", "red").returncode == 0
        try:
            served.processes["a"].send_signal(signal.SIGSTOP)
            reported = served.command("status")
            assert (reported.returncode, "all is well" in reported.stdout) == (1, False), reported
            rows = [line.split() for line in reported.stdout.splitlines()]
            assert [row[1] for row in rows if row and row[0] == "a"][-1] == "unreachable", reported
            for cluster in ((), ("--cluster", "store")):
                listed = json.loads(
                    served.command("member", "list", "--output", "json", *cluster).stdout
                )
                assert [seat["id"] for seat in listed["members"]] == ["a", "b", "c"]
            assert served.command("kv", "get", "color", "--timeout", "3").stdout == "red"
            assert served.command("master", "show", "--timeout", "3").returncode == 0

            for name in "bc":
                served.processes[name].send_signal(signal.SIGSTOP)
            reported = served.command("status", "--timeout", "0.5")
            assert (reported.returncode, reported.stdout) == (3, "")
            assert reported.stderr.count("timed out after 500 ms") == 3
        finally:
            for process in served.processes.values():
                process.send_signal(signal.SIGCONT)
