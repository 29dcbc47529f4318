"""The tutorials for three hosts run as written. A host is a folder and a loopback address."""

import contextlib
import inspect
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from clusterconsensus.storage.files import RealFiles
from clusterconsensus.util.paths import SOCKET
from tests.harness.processes import PIPES, Process
from tests.participant.helpers import Ports
from tests.support.documents import example, examples
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

HOSTS = {"a": 1, "b": 2, "c": 3, "d": 4, "laptop": 5}
PORTS = (
    "7001",
    "7002",
    "7003",
    "7011",
    "7012",
    "7013",
    "7210",
    "7200",
    "7201",
    "7202",
    "7203",
    "7300",
    "8000",
)
ORDER = re.compile(r"^order \d+$", re.MULTILINE)
READY = b"ready: type a number"
SCP = """scp() {
    for target; do :; done
    while [ $# -gt 1 ]; do cp "$1" "$HOME/../${target%%:*}/${target#*:}"; shift; done
}
"""
WORKER = """
import asyncio
from clusterconsensus.client import Client
{program}
async def main():
    async with lifespan(app):
        print((await buy(12, "ada")).expires, await show(12))
asyncio.run(main())
"""


class Site:
    def __init__(self, root, ports):
        self.root = root
        self.blocks = examples("three-hosts")
        self.ports = {port: ports.take().split(":")[1] for port in PORTS}
        self.profile = ""
        self.servers = {}

    def localize(self, text, host):
        text = re.sub(r"\b(0\.0\.0\.0|127\.0\.0\.1)\b", f"10.0.0.{HOSTS[host]}", text)
        text = re.sub(rf":({'|'.join(PORTS)})\b", lambda port: f":{self.ports[port[1]]}", text)
        text = re.sub(r"(?<!:)/(etc/shop|var/lib/\w+)", rf"{self.root}/{host}/\1", text)
        return text.replace("10.0.0.", "127.0.0.")

    def write_variables(self, path, text):
        """Give each member's host the environment file, with that host's name."""
        for host in "abc":
            self.write(host, path, re.sub(r"(?<=[=-])a(?=[.\n])", host, text))

    def write(self, host, path, text):
        (self.root / host / "etc/shop").mkdir(parents=True, exist_ok=True)
        (self.root / host / path).write_text(self.localize(text, host))

    def shell(self, host, script, **options):
        profile = "" if host == "laptop" else self.profile
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return Process(
            ["sh", "-ec", SCP + self.localize(profile + script, host)],
            cwd=self.root / host,
            env={"HOME": str(self.root / host), "PATH": path, "PYTHONUNBUFFERED": "1"},
            text=True,
            is_group=True,
            **options,
        )

    def take(self, name):
        return self.blocks.pop(name)

    def run(self, name, shows_output=True):
        """Run a block on the host that it names, and compare the output that the page shows.

        The page shows only some lines, with ``…`` for what varies.
        """
        script = self.take(name)
        shown = self.take(f"{name}-output") if shows_output else ""
        with self.shell(script.split()[1], script, stdout=subprocess.PIPE) as process:
            output, _ = process.communicate(timeout=PATIENCE)
        assert process.returncode == 0, script + output
        for line in self.localize(shown, script.split()[1]).splitlines():
            pattern = ".+".join(map(re.escape, line.split("…")))
            assert re.search(f"^{pattern}$", output, re.M), f"{line} is not in {output}"
        assert ORDER.findall(output) == ORDER.findall(shown)
        return output

    def start(self, script, *hosts):
        for host in hosts:
            self.servers[host] = self.shell(host, script.replace("gunicorn", "exec gunicorn"))
        for host in hosts:
            until(lambda host=host: self.responds(host))

    def responds(self, host):
        """Return whether a worker has imported the application."""
        address = f"127.0.0.{HOSTS[host]}", int(self.ports["8000"])
        assert self.servers[host].poll() is None
        with contextlib.suppress(OSError), socket.create_connection(address, PATIENCE) as client:
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return client.recv(100)

    def switch_off(self, host):
        """Kill a host's web server and its member's process."""
        with self.servers.pop(host) as server:
            server.send_signal(signal.SIGQUIT)
            server.wait(PATIENCE)
        for lock in (self.root / host).glob("**/workers/../lock"):
            if holder := RealFiles().lock_holder(str(lock)):
                os.kill(int(holder), signal.SIGKILL)


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(Ports()) as ports, contextlib.ExitStack() as stack:
        yield (site := Site(tmp_path, ports))
        for host in site.servers:
            stack.callback(site.switch_off, host)


def test_the_test_of_the_store_takes_exactly_the_blocks_of_the_tutorial():
    source = inspect.getsource(test_data_moves_from_a_laptop_to_three_hosts_and_survives_a_failover)
    taken = re.findall(r'site\.(?:take|run)\("([\w-]+)"', source)
    outputs = [f"{name}-output" for name in re.findall(r'site\.run\("([\w-]+)"\)', source)]
    assert sorted(taken + outputs) == sorted(examples("three-hosts"))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.needs("curl")
def test_data_moves_from_a_laptop_to_three_hosts_and_survives_a_failover(site):
    program = site.take("program")
    for host in HOSTS:
        site.write(host, "shop.py", program)
    site.start(site.take("start-laptop"), "laptop")
    site.run("order")
    site.switch_off("laptop")
    site.start(site.take("start-three"), "laptop")
    assert re.search(r"^[bc] .* is master", site.run("failover"), re.MULTILINE)
    site.switch_off("laptop")
    site.run("certificates")
    site.run("copy-certificates", shows_output=False)

    site.write_variables("etc/shop/env", site.take("variables"))
    site.profile = site.take("profile")
    site.run("copy-backup", shows_output=False)
    site.run("move")
    site.start(server := site.take("start-hosts"), *"abc")
    site.run("add-hosts")
    status = site.run("status")
    assert len(re.findall(r"^[abc] +(master|follower) ", status, re.MULTILINE)) == 3, status

    site.switch_off("a")
    site.run("host-fails")
    site.start(server, "a")
    site.run("host-returns")

    site.run("client-certificate", shows_output=False)
    site.write("d", "etc/shop/env", site.take("client-variables"))
    site.start(server, "d")
    site.run("fourth-host")
    assert site.blocks == {}


def sell_through_a_kill(start):
    """Follow the numbered steps for the class, and stop each member with Ctrl-D."""

    def sell(process, count):
        process.stdin.write(f"{count}\n")
        process.stdin.flush()
        return process.read_line()

    with contextlib.ExitStack() as stack:
        a, b, c = (stack.enter_context(start(name)) for name in "abc")
        assert [each.read_line() for each in (a, b, c)] == [READY] * 3
        assert [sell(a, 2), sell(b, 3)] == [b"sold 2", b"sold 5"]
        a.end()
        assert sell(c, 1) == b"sold 6"
        a = stack.enter_context(start("a"))
        assert a.read_line() == READY
        assert sell(a, 1) == b"sold 7"
        assert [each.finish() for each in (a, b, c)] == [0] * 3


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
def test_class_survives_a_kill_on_the_laptop(site):
    site.write("laptop", "till.py", example("class-on-hosts/program"))
    script = example("class-on-hosts/start-laptop").replace("python", "exec python")
    sell_through_a_kill(
        lambda name: site.shell("laptop", script.replace("name=a", f"name={name}"), **PIPES)
    )


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
def test_class_survives_a_kill_on_three_hosts_and_continues_as_a_service(site):
    site.blocks |= examples("class-on-hosts")
    program = site.take("program")
    for host in HOSTS:
        site.write(host, "till.py", program)
    site.run("certificates")
    site.run("copy-certificates", shows_output=False)
    site.write_variables("etc/shop/till.env", site.take("variables"))
    site.profile = site.take("profile")
    script = site.take("start").replace("python", "exec python")
    sell_through_a_kill(lambda host: site.shell(host, script, **PIPES))

    script = site.take("serve").replace("clusterconsensus", "exec clusterconsensus")
    with contextlib.ExitStack() as stack:
        a, _, _ = (stack.enter_context(site.shell(host, script)) for host in "abc")
        until(lambda: all((site.root / host / "var/lib/till" / SOCKET).exists() for host in "abc"))
        site.run("worker-certificate", shows_output=False)
        site.write("a", "etc/shop/worker.env", site.take("worker-variables"))
        worker, profile, site.profile = site.blocks["worker"], site.profile, ""
        site.run("worker")
        site.profile = profile
        site.run("operate")

        a.end()
        site.profile = ""
        site.blocks |= {"worker": worker, "worker-output": "sold 9"}
        site.run("worker")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
@pytest.mark.needs("curl")
def test_seat_service_is_deployed_and_restored_and_serves_a_client_after_a_kill(site):
    site.blocks = examples("service-on-hosts")
    program = example("service/program")
    for host in HOSTS:
        site.write(host, "seat_service.py", program)
    site.run("certificates", shows_output=False)
    site.write_variables("etc/shop/env", site.take("variables"))
    command = re.search(r"^ExecStart=/srv/shop/venv/bin/(.*)", site.take("unit"), re.M)[1]
    script = f"set -a; . /etc/shop/env; exec {command.replace('8000', site.ports['8000'])}"
    site.blocks["replay"] = """# b
        set -a; . /etc/shop/env
        clusterconsensus replay /var/lib/seats --state seat_service:Seats --previous ../a
    """
    site.blocks["client"] = """# a
        set -a; . /etc/shop/worker.env
        cp ../laptop/certs/client-app.* /etc/shop
        python worker.py
    """
    site.write("a", "etc/shop/worker.env", site.take("worker-variables"))
    program = re.sub(r"(?s)Participant\.from_env.*?\n\)", "Client.from_env()", program)
    site.write("a", "worker.py", WORKER.format(program=program))

    def start_all():
        for host in "abc":
            site.servers[host] = stack.enter_context(site.shell(host, script))
        until(lambda: all(map(site.responds, "abc")))

    with contextlib.ExitStack() as stack:
        stack.callback(site.servers.clear)
        start_all()
        output = site.run("operate", shows_output=False)
        assert '"ada"\n' in output
        assert "seats: all is well" in output
        assert "saved and verified" in output
        site.run("replay", shows_output=False)

        for host in "abc":
            site.servers[host].end()
            (site.root / host / "var/lib/seats").rename(site.root / host / "old")
        next((site.root / "b").glob("seats-*.snap")).rename(site.root / "b/backup.snap")
        site.run("restore", shows_output=False)
        start_all()
        site.run("add", shows_output=False)

        site.servers["b"].end()
        assert site.run("client", shows_output=False) == "None {'customer': 'ada'}\n"
    assert site.blocks == {}
