"""Machines with a real systemd, on a bridge. The caller must have its own namespaces."""

import os
import shutil
import signal
from pathlib import Path

from tests.harness.processes import Process
from tests.system.deployments.commands import CommandError, run, wait

OWN_ADDRESS = "10.0.0.100"
PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin"
FIRST_UID = 1310720
"""The id that an unprivileged machine's root has outside."""
NETWORK = "[Match]\nName=host0\n[Network]\nAddress={}/24\nLinkLocalAddressing=no\n"


def create_network():
    """Create the bridge, which has no route to anywhere else."""
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "lan", "type", "bridge")
    run("ip", "address", "add", f"{OWN_ADDRESS}/24", "dev", "lan")
    run("ip", "link", "set", "lan", "up")


def control_groups(name):
    """Return a group below this process's own, in each hierarchy that systemd uses."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().split())
    groups = []
    for line in Path("/proc/mounts").read_text().splitlines():
        _, target, kind, options, *_ = line.split()
        if kind == "cgroup2" or "name=systemd" in options:
            groups.append(Path(target + own["" if kind == "cgroup2" else "name=systemd"], name))
    return groups


def remove_control_groups(name):
    for group in control_groups(name):
        for directory, _, _ in os.walk(group, topdown=False):
            wait(lambda empty=directory: os.rmdir(empty) or True, f"{directory} is empty")


class Machine:
    """A host whose files outlast a reboot. ``/proc/sys`` is read-only in it, except its network's.

    Arguments:
        name: The host name.
        address: Its address on the bridge.
        workspace: The directory for its files and log.
        image: The root file system, which is not changed.
        is_privileged: Whether root is root outside. A kubelet would then change kernel settings.
    """

    def __init__(self, name, address, workspace, image, *, is_privileged=True):
        self.name, self.address = name, address
        self.home = workspace / name
        self.root = self.home / "root"
        self._group = f"{workspace.parent.name}/{workspace.name}-{name}"
        self._options = []
        self._nspawn = None
        self._boots = 0
        self.home.mkdir()
        if is_privileged:
            for each in ("root", "upper", "work"):
                (self.home / each).mkdir()
            layers = f"lowerdir={image},upperdir={self.home}/upper,workdir={self.home}/work"
            run("mount", "-t", "overlay", "overlay", "-o", layers, self.root)
            self.add_disk("/var/lib/docker")  # its own overlays cannot be on an overlay
        else:
            run("cp", "-a", image, self.root)
            self._options += [f"--private-users={FIRST_UID}:65536", "--private-users-chown"]
        (self.root / "etc/hostname").write_text(f"{name}\n")
        (self.root / "etc/systemd/network/10-lan.network").write_text(NETWORK.format(address))

    def add_disk(self, path):
        """Mount a directory of this machine at a path from the next boot on, and return it."""
        disk = self.home / path.strip("/").replace("/", "-")
        disk.mkdir()
        self._options.append(f"--bind={disk}:{path}")
        return disk

    @property
    def is_on(self):
        return self._nspawn is not None

    def boot(self):
        self._boots += 1
        groups = control_groups(f"{self._group}-{self._boots}")
        for group in groups:
            group.mkdir(parents=True)
        join = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
        command = [
            *("sh", "-ec", f'{join}exec "$@"', "sh", "systemd-nspawn", "--quiet", "--boot"),
            *(f"--directory={self.root}", f"--machine={self.name}", "--network-bridge=lan"),
            *("--register=no", "--keep-unit", "--console=read-only", "--link-journal=no"),
            *("--resolv-conf=off", "--system-call-filter=@keyring bpf", *self._options),
        ]
        variables = os.environ | {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        self._nspawn = Process(command, self.home / "console.log", is_group=True, env=variables)
        wait(self._has_booted, f"{self.name} has booted")

    def _has_booted(self):
        assert self._nspawn.poll() is None, f"{self.name} did not boot:\n{self._nspawn.logged()}"
        return self.shell("systemctl is-system-running || true").strip() in ("running", "degraded")

    def shut_down(self):
        self._end(signal.SIGRTMIN + 4)

    def cut_power(self):
        run("ip", "link", "set", f"vb-{self.name}", "down")  # so that no connection is reset
        self._end(signal.SIGKILL)

    def _end(self, number):
        os.kill(self._init(), number)
        wait(lambda: self._nspawn.poll() is not None, f"{self.name} is off")
        self._nspawn.end()
        self._nspawn = None
        run("sh", "-c", f"ip link delete vb-{self.name} || true")  # open sockets keep it

    def _init(self):
        return int(run("pgrep", "-P", self._nspawn.pid, "-x", "systemd"))

    def shell(self, script, *, user="root", **options):
        """Run a script with bash in the user's home, and return its output. It must succeed."""
        home = "/root" if user == "root" else f"/home/{user}"
        try:
            return run(
                *("nsenter", "--target", self._init(), "--all", "env", "-i", "-C", home, PATH),
                *(f"HOME={home}", "LANG=C.UTF-8", "setpriv", f"--reuid={user}", f"--regid={user}"),
                *("--init-groups", "bash", "-ec", script),
                **options,
            )
        except CommandError as error:
            reason = str(error).partition(" bash -ec ")[2] or error
            raise CommandError(f"{user}@{self.name}: {reason}") from None

    def write(self, path, text):
        self.shell(f"mkdir -p {Path(path).parent}; cat > {path}", input=text)

    def journal(self):
        """Return the machine's whole log."""
        if not self.is_on:
            self.boot()
        return self.shell("journalctl --no-pager --output short-precise")


def empty(directory):
    """Delete the content of a directory."""
    for each in directory.iterdir():
        shutil.rmtree(each) if each.is_dir() else each.unlink()
