"""Virtual hosts on one machine: a network namespace for each, a switch and fault injection.

Each namespace is kept alive by a process that reads its standard input, and therefore exits with
this process in every case. All resources are created inside these namespaces and disappear with
them. The machine's own network and other namespaces are not touched.

The receiving host drops packets (``nftables``), so a link can be cut in one direction. A separate
process delays packets (``wirefilter``), because not every kernel has ``netem``.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import permutations
from pathlib import Path

from tests.harness.commands import run_process
from tests.harness.processes import ENDING_WITH_PARENT, PIPES, Process
from tests.harness.waiting import until

NEEDED = ("ip", "nft", "nsenter", "setpriv", "unshare")
NEEDED_FOR_DELAYS = ("vde_switch", "wirefilter")
NETWORK = "10.213.0"
PORT = 7001


@cache
def missing(*programs: str) -> str:
    """Return why test hosts are unavailable on this machine, or "" if they are available."""
    if sys.platform != "linux" or os.geteuid():
        return "network namespaces need Linux and root"
    absent = [program for program in programs if not shutil.which(program)]
    if absent:
        return f"not installed: {', '.join(absent)}"
    try:
        with Hosts("a"):
            return ""
    except (OSError, subprocess.SubprocessError) as error:
        reported = getattr(error, "stderr", None) or str(error)
        return f"this machine cannot have network namespaces: {reported}"


class Hosts:
    """Some hosts and the network between them. Use it in a ``with``.

    Arguments:
        names: One character for each host.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.names = names
        self._numbers = {name: number for number, name in enumerate(names, 1)}
        self._stack = ExitStack()
        self._spaces: dict[str, int] = {}
        """The process that holds each host's namespace; the switch has the name ""."""
        self._deaf: dict[str, set[str]] = {name: set() for name in names}
        """For each host, the hosts whose packets it does not receive."""
        self._lost_percent = 0
        self._has_firewalls = False

    def __enter__(self) -> Hosts:
        with self._stack:
            for name in ("", *self.names):
                self._spaces[name] = self._hold_space()
            self._ip("", "link add switch type bridge", "link set switch up")
            for name, number in self._numbers.items():
                self._ip(
                    "",
                    f"link add host{number} type veth peer name wire netns {self._spaces[name]}",
                    f"link set host{number} master switch up",
                )
                self._ip(
                    name,
                    f"address add {NETWORK}.{number}/24 dev wire",
                    "link set wire up",
                    "link set lo up",
                )
            self._lose()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _hold_space(self) -> int:
        """A new namespace, and the process that holds it."""
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        process = self._stack.enter_context(Process(command, os.devnull, **PIPES))
        if process.stdout.read(1) != b"\n":
            raise OSError("unshare --net is refused")
        return process.pid

    # -- using them

    def address(self, name: str, port: int = PORT) -> str:
        """Where a member on this host listens."""
        return f"{NETWORK}.{self._numbers[name]}:{port}"

    def inside(self, name: str) -> list[str]:
        """Return the command prefix that runs a command on a host, without an extra process."""
        return ["nsenter", "--net", "--target", str(self._spaces[name])]

    def holder(self, name: str) -> int:
        """Return the id of the process that holds a host's namespace."""
        return self._spaces[name]

    def linked(self, name: str) -> str:
        """Return a host and all hosts connected to it in both directions."""
        return "".join(
            other
            for other in self.names
            if other not in self._deaf[name] and name not in self._deaf[other]
        )

    # -- faults

    def cut(self, one: str, other: str) -> None:
        """Let nothing pass between two hosts."""
        self.cut_one_way(one, other)
        self.cut_one_way(other, one)

    def cut_one_way(self, source: str, target: str) -> None:
        """Let nothing pass from one host to another; the way back stays."""
        self._deaf[target].add(source)
        self._lose()

    def keep_only(self, is_kept: Callable[[str, str], bool]) -> None:
        """Cut every link but some."""
        for source, target in permutations(self.names, 2):
            if not (is_kept(source, target) or is_kept(target, source)):
                self._deaf[target].add(source)
        self._lose()

    def lose(self, percent: int) -> None:
        """Drop this percentage of packets at random."""
        self._lost_percent = percent
        self._lose()

    def forget_idle_connections(self, seconds: int) -> None:
        """Give each host a firewall that silently drops a connection's packets once it was idle."""
        self._has_firewalls = True
        self._lose()
        script = (
            "cd /proc/sys/net/netfilter && echo 0 > nf_conntrack_tcp_loose && "
            f"echo {seconds} > nf_conntrack_tcp_timeout_established"
        )
        for name in self.names:  # these settings belong to a namespace
            self._do(name, ["sh", "-c", script], "")

    def heal(self) -> None:
        """End all packet loss and partitions."""
        for deaf in self._deaf.values():
            deaf.clear()
        self.lose(0)

    def _lose(self) -> None:
        for name, deaf in self._deaf.items():
            tests = [f"ip saddr {NETWORK}.{self._numbers[other]}" for other in sorted(deaf)]
            if self._lost_percent:
                tests.append(f"numgen random mod 100 < {self._lost_percent}")
            if self._has_firewalls:
                tests.append("ct state invalid")
            orders = [
                "flush ruleset",
                "add table ip faults",
                "add chain ip faults arriving { type filter hook input priority 0; }",
                *(f"add rule ip faults arriving {test} drop" for test in tests),
            ]
            self._do(name, ["nft", "-f", "-"], "\n".join(orders))

    def delay(self, name: str, seconds: float, jitter_seconds: float) -> None:
        """Delay a host's traffic in both directions. Call at most once per host."""
        number = self._numbers[name]
        near, far, side = f"near{number}", f"far{number}", f"side{number}"
        self._ip(
            "",
            f"tuntap add dev {near} mode tap",
            f"tuntap add dev {far} mode tap",
            f"link add {side} type bridge",
            f"link set {side} up",
            f"link set host{number} master {side}",
            f"link set {near} master {side} up",
            f"link set {far} master switch up",
        )
        directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        hub = directory / "hub"
        self._keep_running("vde_switch", "--hub", "--tap", near, "--sock", str(hub))
        until((hub / "ctl").exists, "vde_switch has started")
        wait = f"{1000 * seconds:g}+{1000 * jitter_seconds:g}"
        self._keep_running("wirefilter", "-v", f"{hub}:tap://{far}", "-d", wait)

    def _keep_running(self, *command: str) -> None:
        """Run a command in the switch's namespace until the hosts close or this process exits."""
        words = [*self.inside(""), *ENDING_WITH_PARENT, *command]
        self._stack.enter_context(Process(words, os.devnull, stdin=subprocess.PIPE))

    # -- inside

    def _ip(self, name: str, *lines: str) -> None:
        self._do(name, ["ip", "-batch", "-"], "\n".join(lines))

    def _do(self, name: str, command: list[str], orders: str) -> None:
        run_process(
            [*self.inside(name), *command], input=orders, text=True, check=True, capture_output=True
        )
