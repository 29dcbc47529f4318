"""Builds the hosts' root file system and the base images from a Debian mirror, once."""

import contextlib
import fcntl
import hashlib
import os
import shutil

from tests.harness.processes import ROOT, read_text
from tests.system.deployments.commands import run

CACHE = ROOT / ".venv/hosts"
DEBIAN = CACHE / "debian"
"""Holds ``root``, and ``slim.tar`` and ``full.tar``, which stand in for the images of Python."""

MIRROR = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
PYTHON = ROOT / ".venv/python"
"""Debian has no Python 3.15, so ``make hosts`` installs this one from conda-forge."""

LINK_PYTHON = (
    "for name in python python3; do ln -s /opt/python/bin/python3 /usr/local/bin/$name; done"
)
SLIM = "ca-certificates,passwd"
COMPILER = "gcc libc6-dev"
HOST = """
    systemd systemd-sysv dbus sudo iproute2 procps openssh-server
    docker.io docker-cli docker-compose iptables nftables
    containerd crun containernetworking-plugins etcd-server openssl
"""
SETUP = """
systemctl disable docker.service containerd.service etcd.service apt-daily.timer
systemctl disable apt-daily-upgrade.timer
systemctl enable systemd-networkd.service
: > /etc/resolv.conf
: > /etc/machine-id
echo 127.0.0.1 localhost > /etc/hosts
printf '10.0.0.%s\\n' '1 a node' '2 b' '3 c' >> /etc/hosts

# The application's account can neither log in nor use sudo. The administrator's can do both.
useradd --uid 1000 --no-create-home --shell /usr/sbin/nologin shop
useradd --uid 1001 --create-home --shell /bin/bash admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin
runuser -u admin -- sh -ec '
    ssh-keygen -q -t ed25519 -N "" -f ~/.ssh/id_ed25519
    cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys
    echo StrictHostKeyChecking accept-new > ~/.ssh/config'
"""


@contextlib.contextmanager
def built(directory, inputs, build):
    """Call ``build`` unless it has filled the directory from the same inputs. Keep it unchanged."""
    digest, stamp = hashlib.sha256(b"\0".join(inputs)).hexdigest(), directory / "inputs"
    CACHE.mkdir(exist_ok=True)
    with open(directory.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        if read_text(stamp) != digest:
            fcntl.flock(lock, fcntl.LOCK_EX)  # until other runs have ended
            print(f"Building {directory} ...", flush=True)
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            build()
            stamp.write_text(digest)
            fcntl.flock(lock, fcntl.LOCK_SH)
        yield


def prepared():
    """Return a block in which ``DEBIAN`` is ready."""
    return built(
        DEBIAN, [each.encode() for each in (LINK_PYTHON, SLIM, COMPILER, HOST, SETUP)], _build
    )


def _build():
    def install(packages):
        return (
            f'chroot "$1" apt-get install -y --no-install-recommends {" ".join(packages.split())}'
        )

    def save(name):
        unused = "--exclude=./var/cache/apt --exclude=./var/lib/apt/lists --exclude=./usr/share/doc"
        return f'tar -C "$1" --one-file-system {unused} -cf "{DEBIAN}/{name}.tar" .'

    python = [f'cp -a "{PYTHON}" "$1/opt/python"', f"chroot \"$1\" sh -ec '{LINK_PYTHON}'"]
    hooks = [*python, save("slim"), install(COMPILER), save("full"), install(HOST)]
    run(
        *("mmdebstrap", "--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={SLIM}"),
        *(f"--customize-hook={hook}" for hook in hooks),
        *("trixie", DEBIAN / "root", MIRROR),
        seconds=1800,
    )
    run("chroot", DEBIAN / "root", "sh", "-ec", SETUP)
