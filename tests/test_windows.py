"""Windows supports clients but not members. It is emulated by removing Unix-only features."""

from __future__ import annotations

from tests.cluster_lifecycle.single_member import BEGINNING, run

WINDOWS = """
import asyncio.subprocess, logging, multiprocessing, os, signal, socket, subprocess, sys, time
for name in ("fcntl", "grp", "pwd", "resource", "termios"):
    sys.modules[name] = None
LACKING = {
    os: "O_DIRECTORY fdatasync fork geteuid getuid posix_fallocate pread pwrite register_at_fork "
        "sched_getaffinity setsid statvfs sync uname",
    signal: "SIGHUP SIGKILL SIGQUIT SIGSTOP SIGUSR1",
    socket: "SO_REUSEPORT TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME clock_gettime",
}
for module, names in LACKING.items():
    for name in names.split():
        vars(module).pop(name, None)
"""


def test_windows_runs_clients_and_rejects_members() -> None:
    program = """
import clusterconsensus.cli, clusterconsensus.sync
from clusterconsensus.client import Client
async def main():
    async with Client("127.0.0.1:1", "shop", timeout=0.01) as client:
        try:
            await client.status()
        except NotAppliedError as error:
            print(error)
    try:
        await make(os.path.abspath("nowhere")).start()
    except UnsupportedError as error:
        print(error)
asyncio.run(main())
"""
    client, member = run(program, "nowhere", beginning=WINDOWS + BEGINNING)
    assert client.startswith("no member of 'shop' answers: 127.0.0.1:1: ")
    assert "members do not run on " in member
    assert "a Client does" in member
