"""The commands of each incident in runbook.md run as written, on three members with TLS.

A host is a folder and a loopback address. Shell functions stand in for sudo, systemctl, journalctl
and scp. A command must succeed, unless its comment gives another exit status.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from clusterconsensus.cli import main
from tests.documents import DOCS, read
from tests.participant.helpers import Ports
from tests.patience import PATIENCE
from tests.processes.disks import Disks
from tests.sync.helpers import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the commands are those of Linux"),
]

INTRODUCTION, *SECTIONS = read(DOCS / "runbook.md").split("\n## ")
BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)
INCIDENTS = {section.partition("\n")[0]: BLOCK.findall(section) for section in SECTIONS}
ADD_HOSTS = INCIDENTS.pop("Add the other hosts")
for section in SECTIONS:
    if "(#add-the-other-hosts)" in section:
        INCIDENTS[section.partition("\n")[0]] += ADD_HOSTS
NAMES = re.compile(r"^[A-Z_]+=.*\n", re.MULTILINE)
EXPECTED_STATUS = re.compile(r"^(.*?) +# exits with (\d+)$", re.MULTILINE)
STAND_INS = """
sudo() { "$@"; }
scp() { cp "$1" "$HOME/../${2%%:*}/${2#*:}"; }
journalctl() { rm "$CLUSTERCONSENSUS_DIRECTORY/../ballast"; }
systemctl() {
    case $1 in
        start) clusterconsensus serve >> ~/log 2>&1 & echo $! > ~/pid;;
        stop) kill "$(cat ~/pid)"; rm ~/pid;;
        *) false;;
    esac
}
"""


class Site:
    """Three hosts, and the blocks of one incident that have not run yet."""

    def __init__(self, root, ports):
        self.root = root
        self.ports = {port: ports.take().split(":")[1] for port in ("7001", "7200")}
        self.directories = {host: root / host / "data" for host in "abc"}
        self.names = dict.fromkeys([*"abc", "ca"], "")
        self.blocks = []

    def localize(self, text):
        text = re.sub(r":(7001|7200)\b", lambda port: f":{self.ports[port[1]]}", text)
        return text.replace("10.0.0.", "127.0.0.").replace("/etc/shop", "$HOME")

    def begin(self, incident):
        """Start a cluster that has one key, on volumes that have a ``lost+found``."""
        self.blocks = list(INCIDENTS[incident])
        certs = self.root / "ca/certs"
        certs.parent.mkdir()
        assert main(["certs", "cluster", str(certs), *"abc"]) == 0
        for number, host in enumerate("abc", 1):
            (home := self.root / host).mkdir()
            (self.directories[host] / "lost+found").mkdir(parents=True)
            variables = {
                "NAME": host,
                "MEMBERS": "a=10.0.0.1:7001,b=10.0.0.2:7001,c=10.0.0.3:7001",
                "CLIENT": f"10.0.0.{number}:7200",
                "DIRECTORY": self.directories[host],
                "CERTIFICATE": shutil.copy(certs / f"member-{host}.pem", home),
                "KEY": shutil.copy(certs / f"member-{host}.key", home),
                "AUTHORITY": shutil.copy(certs / "authority.pem", home),
                "SET": "segment_bytes=1MiB",
            }
            lines = [f"CLUSTERCONSENSUS_{name}={value}\n" for name, value in variables.items()]
            (home / "env").write_text(self.localize("".join(lines)))
            self.must(host, "systemctl start")
        until(lambda: self.shell("a", "clusterconsensus kv put color red").returncode == 0)
        until(self.has_three_voters)

    def shell(self, host, script):
        profile = "" if host == "ca" else BLOCK.findall(INTRODUCTION)[0]
        script = EXPECTED_STATUS.sub(r"s=0; \1 || s=$?; test $s = \2", script)
        script = f"{profile}{self.names[host]}{script}\nexit"  # also the status of an && list
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return subprocess.run(
            ["sh", "-ec", STAND_INS + self.localize(script)],
            cwd=self.root / host,
            env={"HOME": str(self.root / host), "PATH": path},
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )

    def must(self, host, script):
        result = self.shell(host, script)
        assert result.returncode == 0, f"{host}: {script}{result.stdout}{result.stderr}"
        return result.stdout

    def step(self, place, hosts, *, repeat=False):
        """Run the next block, which must name ``place``. Its variables stay set on these hosts."""
        script = self.blocks.pop(0)
        assert script.startswith(f"# {place}\n")
        for host in hosts:
            if repeat:
                until(lambda host=host: self.shell(host, script).returncode == 0)
            else:
                self.must(host, script)
            self.names[host] += "".join(NAMES.findall(script))

    def has_three_voters(self):
        members = json.loads(self.shell("a", "clusterconsensus status --json").stdout or "{}")
        roles = sorted(each.get("role", "") for each in members.get("members", {}).values())
        return roles == ["follower", "follower", "master"]

    def done(self, place, hosts):
        """Run the last block until it succeeds, and check that every member has the data."""
        self.step(place, hosts, repeat=True)
        assert self.blocks == []
        until(self.has_three_voters)
        assert [self.must(host, "clusterconsensus kv get color") for host in "abc"] == ["red"] * 3

    def switch_off(self, *hosts):
        for host in hosts:
            if (file := self.root / host / "pid").exists():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(file.read_text()), signal.SIGKILL)
                file.unlink()
                self.must(host, 'flock "$CLUSTERCONSENSUS_DIRECTORY/lock" true')

    def lose(self, *hosts):
        self.switch_off(*hosts)
        for host in hosts:
            shutil.rmtree(self.directories[host])


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(Ports()) as ports:
        yield (site := Site(tmp_path, ports))
        site.switch_off(*"abc")
        for log in tmp_path.glob("*/log"):
            print(log, log.read_text(), sep="\n")  # pytest shows it if the test fails


def test_every_incident_has_a_test():
    tests = read(Path(__file__))
    assert len(INCIDENTS) == 5
    assert [title for title in INCIDENTS if f'site.begin("{title}")' not in tests] == []


@pytest.mark.parametrize("has_disk", [True, False], ids=["with its disk", "on a new disk"])
def test_failed_host_returns(site, has_disk):
    site.begin("A host is down")
    (site.switch_off if has_disk else site.lose)("c")
    site.step("a healthy host", "a", repeat=True)
    site.step("the failed host", "c" if has_disk else "")
    site.step("the new host", "" if has_disk else "c")
    site.step("a healthy host", "" if has_disk else "a")
    site.done("a healthy host", "a")


def test_member_continues_when_its_full_disk_has_space_again(site, tmp_path):
    try:
        disks = Disks(tmp_path / "disks", "c")
    except OSError as error:
        pytest.skip(str(error))
    with disks:
        site.directories["c"] = disks.place("c") / "data"
        site.begin("A disk is full")
        disks.fill("c")
        for _ in range(6):  # more than the preallocated segments hold
            site.must("a", "head -c 900000 /dev/urandom | clusterconsensus kv put large -")
        site.step("a healthy host", "a", repeat=True)
        site.step("the full host", "c")
        site.step("the full host", "c")
        site.done("a healthy host", "a")
        site.switch_off("c")


def test_cluster_resumes_with_renewed_certificates(site):
    site.begin("A certificate has expired")
    site.switch_off(*"abc")
    for host in "abc":
        site.must("ca", f"clusterconsensus certs member certs {host} --replace --days 0")
        site.must("ca", f"cp certs/member-{host}.* ../{host}")
        site.must(host, "systemctl start")
    for host in "abc":
        until(lambda host=host: "expired" in site.shell(host, "clusterconsensus status").stdout)
    site.step("every host", "abc")
    site.step("the CA's host", ["ca"])
    site.step("every host", "abc")
    site.done("every host", "abc")


def test_survivor_recovers_a_lost_majority(site):
    site.begin("The majority is lost")
    site.lose("b", "c")
    site.step("every survivor", "a")
    site.step("every survivor", "a")
    site.step("the chosen host", "a")
    site.step("the other hosts", "bc")
    site.step("the chosen host", "a")
    site.done("the chosen host", "a")


def test_backup_is_restored_in_place(site):
    site.begin("Restore a backup")
    site.must("b", "clusterconsensus snapshot save - > ../a/backup.snap")
    site.must("b", "clusterconsensus kv put color wrong")
    site.step("the chosen host", "a")
    site.step("every host", "abc")
    site.step("the chosen host", "a")
    site.step("the other hosts", "bc")
    site.step("the chosen host", "a")
    site.done("the chosen host", "a")
