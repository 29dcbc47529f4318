"""Fuzz targets for the signatures, snapshots and replay records of a Machine."""

import io
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from http import HTTPStatus
from typing import Any, Literal

import msgspec

from clusterconsensus import Machine, MsgpackCodec, ReplayError
from clusterconsensus.machine.methods.guard import Guard, objection
from clusterconsensus.machine.snapshots.attributes import DECODE_ERRORS
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.simulation.world.disk import Disk
from tests.machine.defaults import sent

encode = msgspec.msgpack.encode


@dataclass
class Node:
    children: list["Node | None"]
    labels: dict[str, tuple[int, Literal["a", "b"]]]
    weight: float = 0
    tags: list[str] = field(default_factory=list[str])


class Forest(Machine):
    trees: list[Node] = []  # noqa: RUF012
    extra: Any = None

    def plant(self, tree: Node, copies: int = 2) -> Node:
        self.trees += [tree] * copies
        return tree


TREE = {"children": [None, {"children": [], "labels": {}}], "labels": {"x": [1, "a"]}}


def signature_samples():
    return [sent(Forest(), ["plant", [TREE], {}])[1]]


async def feed_signatures(data):
    call = encode(["plant", [TREE], {}])
    assert isinstance(objection(Forest(), MsgpackCodec(), call, data), str)


def snapshot_samples():
    forest = Forest()
    forest.plant(Node([], {}))
    moment = datetime(2020, 1, 1, tzinfo=timezone(timedelta(hours=1)))
    forest.extra = {1: (2, bytearray(b"x")), "at": moment, "status": HTTPStatus.OK}
    return [forest.snapshot()]


async def feed_snapshot(data):
    forest = Forest()
    try:
        forest.install(io.BytesIO(data))
    except (*DECODE_ERRORS, OverflowError, RecursionError):
        assert vars(forest) == vars(Forest())


def record_samples():
    guard = Guard(Forest(), bool)
    checkpoint = records.Checkpoint(1, 2, 3, guard.digests(100))
    return [encode(records.Program(b"code", guard.description)), encode([checkpoint])]


async def feed_record(data):
    disk, guard = Disk(), Guard(Forest(), bool)
    disk.make_directory("/data")
    records.write(disk, "/data", "file", msgspec.Raw(data), sync=False)
    records.read(disk, "/data/file", list[records.Checkpoint])
    if program := records.read(disk, "/data/file", records.Program):
        guard.previous = program.machine
        with suppress(ReplayError):
            guard.check_call(["plant", [TREE], {}], b"", 3, 1, has_checksum=False)
            guard.unvalidated.check()
            guard.check_initial_values()
