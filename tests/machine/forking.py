"""A machine whose snapshots fork at once, and programs that need a process of their own.

``python -m tests.machine.forking PROGRAM DIRECTORY ADDRESS...`` runs one of those.
"""

import ctypes
import logging
import os
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from clusterconsensus import Machine, Settings, sync
from clusterconsensus.runtime.snapshots import snapshotter
from clusterconsensus.sync import shared_bridge
from tests.harness.waiting import until
from tests.support.patience import PATIENCE

FORKING = Settings(
    snapshot_in_fork=True,
    snapshot_on_close=False,
    snapshot_replay_seconds=1e6,
    apply_slice_seconds=1e-6,
    heartbeat_seconds=0.04,
    election_timeout_seconds=PATIENCE,
    disk_timeout_seconds=PATIENCE,
    submit_timeout_seconds=PATIENCE,
    read_timeout_seconds=PATIENCE,
    segment_bytes=256 * 1024,
)
MEMBER_PID = os.getpid()
in_child = []
"""The functions that a child calls when it verifies its first order."""


@dataclass
class Order:
    number: int

    def __post_init__(self):
        while in_child and os.getpid() != MEMBER_PID:
            in_child.pop(0)()


class Shop(Machine):
    orders: list[Order] = []  # noqa: RUF012

    def place(self, number: int) -> None:
        self.orders.append(Order(number))

    def spoil(self) -> None:
        self.orders.append(Order(Order(0)))

    def forget(self) -> None:
        self.orders.append(Order(None))


def take_snapshots(directory, address, count=1):
    """Take snapshots in a blocking participant, and print the number of forks."""
    forks = []
    os.register_at_fork(after_in_parent=lambda: forks.append(1))
    options = {"members": {"a": address}, "directory": directory / "shop", "settings": FORKING}
    with sync.Participant(cluster="shop", member="a", state=Shop(), **options) as shop:
        shop.call(Shop.place, 0)  # starts the member's trial snapshot
        for number in range(count):
            shop.call(Shop.place, number)
            shop.snapshot()
    print("forks:", len(forks))


def hang_in_hook(directory, address, _):
    def hang():
        print(os.getpid(), flush=True)
        time.sleep(2 * PATIENCE)

    def fork_a_worker():
        sys.stdin.readline()
        until(lambda: any("-fork-" in each.name for each in threading.enumerate()), "it is awaited")
        if os.fork() == 0:  # it calls ``hang`` too
            os._exit(0)

    os.register_at_fork(after_in_child=hang)
    threading.Thread(target=fork_a_worker).start()
    take_snapshots(directory, address, count=3)


def beside_native_thread(directory, address, _):
    libc = ctypes.CDLL(None)
    libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.pause, None)
    take_snapshots(directory, address, count=6)


def beside_shared_store(directory, address, store_address):
    def check_threads():
        assert len(os.listdir("/proc/self/task")) == 1

    in_child.append(check_threads)
    options = {"members": {"a": store_address}, "directory": directory / "store"}
    with sync.Store("a", shared=True, **options) as store, store.lock("held"):
        assert shared_bridge._open
        store.counter("visits").add()
        take_snapshots(directory, address, count=3)
        assert store.counter("visits").add() == 2


if __name__ == "__main__":
    logging.basicConfig()
    snapshotter.FORK_AT_ONCE_SECONDS = 0
    globals()[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
