"""Build the hosts, and run each platform in namespaces of its own."""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.harness.processes import ENDING_WITH_PARENT, Process
from tests.system.deployments import debian, installation, node, shipped
from tests.system.deployments.celery_sites import CeleryCompose, CelerySite, CelerySystemd
from tests.system.deployments.compose import Compose
from tests.system.deployments.kubernetes import Kubernetes
from tests.system.deployments.life import Life
from tests.system.deployments.machine import create_network, remove_control_groups
from tests.system.deployments.systemd import Serve, ServeClass, Systemd

LONGEST_FIRST = (Kubernetes, Compose, Systemd, Serve, ServeClass, CeleryCompose, CelerySystemd)
PLATFORMS = {each.name: each for each in LONGEST_FIRST}
BUILD = "build"
PROGRAMS = ("mmdebstrap", "systemd-nspawn", "ip", "pgrep", "nsenter", "unshare", "setpriv")
UNSHARE = ("unshare", "--mount", "--net", "--pid", "--mount-proc", "--fork", "--kill-child")
"""Everything that a platform starts or mounts ends with this process."""
VOLATILE = {"ns_last_pid", "stat_refresh", "perf_event_max_sample_rate"}
"""Files in ``/proc/sys`` that the kernel changes by itself, or that act when they are read."""
LIMIT_SECONDS = 2400
LOGS = debian.CACHE / "logs"


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.system.deployments", description=__doc__)
    parser.add_argument(
        "platforms", nargs="*", help=f"any of {', '.join(PLATFORMS)} (default: all)"
    )
    parser.add_argument("--parallel", type=int, default=4, help="platforms that run at once")
    parser.add_argument(
        "--file",
        type=Path,
        action="append",
        default=[],
        help="a file to test instead of the one with its name in examples/deploy",
    )
    part = parser.add_mutually_exclusive_group()
    part.add_argument("--from", dest="step", help="the step to skip to, such as disk_is_full")
    part.add_argument(
        "--short", action="store_true", help="end after the rolling deploy, except under systemd"
    )
    part.add_argument("--build", action="store_true", help="only build the hosts and images")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.platforms = [] if options.build else options.platforms or [*PLATFORMS]
    if unknown := [each for each in options.platforms if each not in PLATFORMS]:
        parser.error(f"unknown platform: {unknown[0]}")
    for file in options.file:
        if not (file.is_file() and (shipped.DEPLOY / file.name).is_file()):
            parser.error(f"--file {file} must exist, and be named like a file in examples/deploy")
        shipped.REPLACEMENTS[file.name] = file
    return options


def run_inside(workspace, step, is_short):
    """Run the build or a platform, whichever the workspace is named after."""
    create_network()
    if workspace.name == BUILD:
        installation.build(workspace)
        return
    platform = PLATFORMS[workspace.name](workspace)
    try:
        if isinstance(platform, CelerySite):
            platform.run()
        else:
            Life(platform).run(step, is_short=is_short and platform.name != Systemd.name)
    except AssertionError as error:
        log = LOGS / f"{platform.name}.log"
        print(f"{platform.name}: FAILED: {error}\n{platform.name}: logs in {log}", flush=True)
        log.write_text(platform.logs())
        sys.exit(1)


def kernel_settings():
    """Return the settings that a platform could change, as this machine sees them."""
    settings = {}
    for file in Path("/proc/sys").rglob("*"):
        if file.is_file() and file.stat().st_mode & 0o600 == 0o600 and file.name not in VOLATILE:
            with contextlib.suppress(OSError):
                settings[file] = file.read_bytes()
    return settings


def run_all(options, top):
    """Return the names of what has failed."""
    children = []

    def succeeds(name):
        (top / name).mkdir()
        command = [
            sys.executable,
            "-m",
            "tests.system.deployments",
            *sys.argv[1:],
            "--inside",
            top / name,
        ]
        with Process([*ENDING_WITH_PARENT, *UNSHARE, *command]) as child:
            children.append(child)
            return child.wait(LIMIT_SECONDS) == 0

    def build():
        if not succeeds(BUILD):
            sys.exit("hosts: failed to build the images")

    pool = ThreadPoolExecutor(options.parallel)
    with debian.prepared(), installation.prepared(build), pool:
        try:
            results = list(pool.map(succeeds, options.platforms))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
            for child in children:
                child.kill()
    return [name for name, passed in zip(options.platforms, results, strict=True) if not passed]


def main():
    options = parse()
    if options.inside:
        return run_inside(options.inside, options.step, options.short)
    if sys.platform != "linux" or os.geteuid() != 0:
        return "the test hosts need Linux and root"
    needed = PROGRAMS + node.PROGRAMS * (Kubernetes.name in options.platforms)
    if missing := [each for each in needed if not shutil.which(each)]:
        return f"install {', '.join(missing)}; docs/internals/development.md names the packages"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    LOGS.mkdir(parents=True, exist_ok=True)
    began, settings = time.monotonic(), kernel_settings()
    with tempfile.TemporaryDirectory(prefix="clusterconsensus-hosts-", dir="/var/tmp") as name:
        try:
            failed = run_all(options, Path(name))
        finally:
            remove_control_groups(Path(name).name)
    now = kernel_settings()
    failed += [f"{file} has changed" for file in settings if now.get(file) != settings[file]]
    success = "built" if options.build else f"{len(options.platforms)} passed"
    verdict = f"failed: {', '.join(failed)}" if failed else success
    print(f"hosts: {verdict} in {time.monotonic() - began:.0f} s")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
