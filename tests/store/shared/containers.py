"""Stand-ins for the containers of host ``a``: each has its own network, mounts and process ids.

``w``, ``j`` and ``o`` are the networks of a web server, a job worker and a one-off command. The
members of the hosts ``b`` and ``c`` run as services. All processes see the same files.
"""

import contextlib
import os
import signal
import sys
from pathlib import Path

from tests.harness.commands import run_process
from tests.harness.processes import Process, read_text
from tests.support.patience import PATIENCE
from tests.sync.helpers import until
from tests.system.network_faults.hosts import NETWORK

NAMES = "abcwjo"
IP = {name: f"{NETWORK}.{number}" for number, name in enumerate(NAMES, 1)}

HOLD = """
import logging, signal, sys, time
from clusterconsensus.sync import Store
logging.basicConfig(level="INFO")
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
store = Store.from_env()
print("the store is open", flush=True)
time.sleep(3600)
"""


class Site:
    def __init__(self, hosts, home, stack):
        self.hosts, self.home, self._stack = hosts, home, stack
        self.directory = home / "var/lib/shop"
        self.variables = {
            "CLUSTERCONSENSUS_NAME": "a",
            "CLUSTERCONSENSUS_MEMBERS": ",".join(f"{each}={IP[each]}:7001" for each in "abc"),
            "CLUSTERCONSENSUS_DIRECTORY": str(self.directory),
            "CLUSTERCONSENSUS_LISTEN": "0.0.0.0:7001",
            "CLUSTERCONSENSUS_PLAIN_TEXT": "true",
        }

    def publish(self, name, *ports):
        """Forward ports of host ``a`` to a container, as Docker does."""
        rules = f"""table ip published {{
            chain before {{
                type nat hook prerouting priority -100
                ip daddr {IP["a"]} tcp dport {{ {", ".join(ports)} }} dnat to {IP[name]}
            }}
            chain after {{ type nat hook postrouting priority 100; masquerade; }}
        }}"""
        script = "echo 1 > /proc/sys/net/ipv4/ip_forward; nft flush ruleset; nft -f -"
        command = [*self.hosts.inside("a"), "sh", "-ec", script]
        run_process(command, input=rules, text=True, check=True)

    def _environment(self, more):
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return {"PATH": path, "HOME": str(self.home), **self.variables, **more}

    def start(self, name, *command, is_container=True, **variables):
        """Start a command in a network; by default as process 1, whose exit ends the others."""
        container = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
        words = [*self.hosts.inside(name), *(container if is_container else []), *command]
        options = {"cwd": self.home, "env": self._environment(variables), "is_group": True}
        return self._stack.enter_context(Process(words, self.home / f"{name}.log", **options))

    def hold(self, name, prologue="", **options):
        """Start a process that keeps the store open."""
        before = self.log(name).count("the store is open")
        process = self.start(name, "python", "-c", prologue + HOLD, **options)
        until(lambda: self.log(name).count("the store is open") > before)
        return process

    def serve(self, name, **variables):
        own = {"NAME": name, "DIRECTORY": str(self.home / name), "CLIENT": "127.0.0.1:7200"}
        own = {f"CLUSTERCONSENSUS_{key}": value for key, value in (own | variables).items()}
        return self.start(name, "clusterconsensus", "serve", **own)

    def run(self, name, *command):
        return run_process(
            [*self.hosts.inside(name), *command],
            env=self._environment({}),
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )

    def write(self):
        """Wait until host ``a`` can write."""
        command = ["kv", "put", "key", "value", "--address", str(self.directory)]
        environment = {"PATH": self._environment({})["PATH"]}
        until(lambda: not run_process(["clusterconsensus", *command], env=environment).returncode)

    def log(self, name):
        return read_text(self.home / f"{name}.log")

    def member(self):
        """Return the process id and the namespace of the member that is running."""
        return read_text(self.directory / "lock")

    def runs_in(self, container):
        with contextlib.suppress(FileNotFoundError):  # the container is starting
            namespace = Path(f"/proc/{container.pid}/ns/pid_for_children").readlink()
            return str(namespace) in self.member()
        return False

    def moves(self, name):
        return self.log(name).count("the shared member restarts, because")

    def listener(self, name, port=7001):
        """Return the inode of the socket that listens at a port, or None."""
        table = Path(f"/proc/{self.hosts.holder(name)}/net/tcp").read_text().splitlines()
        rows = (row.split() for row in table[1:])
        found = (row[9] for row in rows if row[1].endswith(f":{port:04X}") and row[3] == "0A")
        return next(found, None)


def stop(container):
    """Send SIGTERM to process 1, as ``docker stop`` does."""
    children = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()
    os.kill(int(children.split()[0]), signal.SIGTERM)
    container.wait(PATIENCE)
