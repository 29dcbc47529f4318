"""One member of PySyncObj, which forks for its snapshots. It has the arguments of ours."""

import os
import sys
import time
from functools import partial
from pathlib import Path

import pysyncobj

from bench.compare.pysyncobj.run import PROMPT_SETTINGS
from bench.compare.snapshot_pause.workload import (
    CALL_PAUSE_SECONDS,
    PATIENCE_SECONDS,
    Order,
    add_orders,
)
from bench.support.processes import Command, die_with_parent, serve_blocking


class Shop(pysyncobj.SyncObj):
    def __init__(self, own: str, others: list[str], conf: pysyncobj.SyncObjConf) -> None:
        super().__init__(own, others, conf)
        self.orders: dict[int, Order] = {}

    @pysyncobj.replicated_sync(timeout=PATIENCE_SECONDS)
    def fill(self) -> None:
        add_orders(self.orders)

    @pysyncobj.replicated_sync(timeout=PATIENCE_SECONDS)
    def pay(self) -> None:
        self.orders[0].paid += 1


def written_at(dump: Path) -> int:
    return dump.stat().st_mtime_ns if dump.exists() else 0


def longest_call_during_snapshot(shop: Shop, dump: Path) -> float:
    shop.pay()
    previous = written_at(dump)
    shop.forceLogCompaction()
    longest = 0.0
    while written_at(dump) == previous:  # a complete file replaces it
        due = time.monotonic() + CALL_PAUSE_SECONDS
        time.sleep(CALL_PAUSE_SECONDS)
        shop.pay()
        longest = max(longest, time.monotonic() - due)
    return longest


def handle(shop: Shop, dump: Path, command: Command) -> object:
    match command.do:
        case "is_master":
            return shop.isReady() and shop._isLeader()
        case "fill":
            return [shop.fill() for _ in range(command.count)]
        case "snapshot":
            return longest_call_during_snapshot(shop, dump)
        case _:
            raise ValueError(command.do)


def main(prefix: str, index: str, *addresses: str) -> None:
    others = list(addresses)
    own = others.pop(int(index))
    dump = Path(f"{prefix}.dump")
    conf = pysyncobj.SyncObjConf(
        journalFile=f"{prefix}.journal",
        fullDumpFile=str(dump),
        raftMinTimeout=2.0,  # a garbage collection during the fill must not start an election
        raftMaxTimeout=3.0,
        **PROMPT_SETTINGS,
    )
    serve_blocking(partial(handle, Shop(own, others, conf), dump))
    os._exit(0)  # do not wait for PySyncObj's thread


if __name__ == "__main__":
    die_with_parent()
    main(*sys.argv[3:])
