"""Versions of a shop whose orders have editable fields, and a simulated cluster that runs them."""

import asyncio
import re
import sys
from types import ModuleType

from clusterconsensus import Member, Participant
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.content import Image
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import Network
from clusterconsensus.storage.backup import save
from clusterconsensus.storage.disaster_recovery import restore
from clusterconsensus.verification.deploys.process import Process

IMPORTS = """
import dataclasses, enum, msgspec, pydantic
from collections import deque
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, TypeVar
from uuid import UUID, uuid4
from pydantic import BaseModel, Field, HttpUrl, field_validator, model_validator
from clusterconsensus import Machine

T = TypeVar("T")
Size = enum.StrEnum("Size", "S M L")
def setting(value):
    return value
"""
SHOP = """
class Shop(Machine, version={version}):
    orders: list[Order] = []

    def place(self, orders: list[Order]) -> None:
        self.orders += orders
"""
KINDS = {
    "dataclass": ("@dataclass\nclass {}", "dataclasses.field"),
    "frozen": ("@dataclass(frozen=True)\nclass {}", "dataclasses.field"),
    "struct": ("class {}(msgspec.Struct)", "msgspec.field"),
    "omitting": ("class {}(msgspec.Struct, omit_defaults=True)", "msgspec.field"),
    "camel": ("class {}(msgspec.Struct, rename='camel')", "msgspec.field"),
    "model": ("class {}(BaseModel)", "Field"),
    "validated": ("@pydantic.dataclasses.dataclass\nclass {}", "Field"),
}


def record(kind, name, *lines):
    """Return the source of a record type, in which ``made(...)`` declares a factory."""
    header, field = KINDS[kind]
    body = "".join(f"    {line}\n" for line in lines)
    return f"{header.format(name)}:\n{body}".replace("made(", f"{field}(default_factory=")


def order(kind, *lines):
    return record(kind, "Order", "name: str", *lines)


def edition(source, number):
    """Keep, of each ``<one¦two¦three>``, the part with a number."""
    return re.sub(r"<([^<>]*¦[^<>]*)>", lambda found: found[1].split("¦")[number - 1], source)


def shop(source, number, *, is_declared=True, more="", imports=IMPORTS):
    """Return the shop class of one ``edition`` of some source."""
    source += SHOP.format(version=number if is_declared else 1) + more
    module = sys.modules["editable_shop"] = ModuleType("editable_shop")
    exec(imports + edition(source, number), vars(module))
    return module.Shop


def leaves(value, path=""):
    """Describe each field of each record exactly, by its path."""
    if isinstance(value, list) and value:
        parts = dict(enumerate(value))
    elif names := getattr(type(value), "__annotations__", None):
        parts = {
            name: getattr(value, name) for name in getattr(value, "__dataclass_fields__", names)
        }
    else:
        return {path: repr(value)}
    unset = parts.keys() - getattr(value, "model_fields_set", parts)
    found = {f"{path}.{name} is set": name not in unset for name in parts}
    for name, part in parts.items():
        found |= leaves(part, f"{path}.{name}")
    return found


class Shops:
    """Simulated members, and all values that their reads have shown."""

    def __init__(self, names, first, seed=1):
        self.world = world = World(seed)
        network = Network(world, world.chance("network"), Trace(None, lambda: world.now))
        self.network = network
        self.disks = {name: Disk() for name in names}
        self.processes = {
            name: Process(world, network, names, name, self.disks[name], first) for name in names
        }
        self.shown = {}

    def run(self, scenario):
        async def main():
            for name in self.processes:
                await self.on(name, Participant.start)
            await asyncio.sleep(5)
            await scenario(self)

        try:
            self.world.run(main(), until=3600)
        finally:
            for process in self.processes.values():
                process.crash()
            self.world.close()

    async def on(self, name, call):
        result = await self.processes[name].run(call)
        if isinstance(result, Exception):
            raise result
        return result

    async def restart(self, name, version, *, crashes=False):
        """Kill a member or cut its power, and start it with a version."""
        self.processes[name] = self.processes[name].successor(version)
        if crashes:
            self.processes[name].crash_soon()
        await self.on(name, Participant.start)

    def kill(self, name):
        """Kill a member's process. Unlike a power failure, that keeps its checkpoints."""
        self.processes[name].crash(power_share=0)

    async def close(self, name):
        await self.on(name, Participant.aclose)
        self.processes[name].crash(power_share=0)

    def add_host(self, name, version, disk=None):
        """Create an unstarted member that is in no list."""
        self.disks[name] = disk or Disk()
        self.processes[name] = Process(
            self.world, self.network, "", name, self.disks[name], version
        )

    async def backup(self, name, *, is_fresh=False):
        """Return a backup of a member's directory, or the snapshot that its listener would send."""
        disk = self.disks[name]
        if is_fresh:
            await self.on(name, Participant.ping_master)
            return disk.read((await self.on(name, Participant.snapshot)).path)
        paths = [f"/data/{each}" for each in disk.list_directory("/data")]
        copy = Disk(Image(("/", "/data"), {path: disk.read(path) for path in paths}))
        save(copy, "/data", "/backup")
        return copy.read("/backup")

    def restore(self, name, backup, version):
        """Create an unstarted member from a backup, as the only voter of a new cluster."""
        disk = Disk(Image(files={"/backup": backup}))
        unique = f"{len(self.disks):x}".rjust(16, "e") * 2
        ids = {"cluster": "deploys", "cluster_id": unique, "disk_id": unique}
        restore(disk, "/backup", "/data", member=Member(name, name), segment_bytes=65536, **ids)
        self.add_host(name, version, disk)

    async def place(self, name, /, count=1, **fields):
        orders = [{"name": "x", **fields}] * count
        await self.on(name, lambda member: member.submit(["place", [orders], {}]))

    async def check(self, name):
        """Check that a member has changed no value that any read has shown."""
        values = await self.on(name, lambda member: member.read(lambda state: leaves(state.orders)))
        for path, value in values.items():
            assert self.shown.setdefault(path, value) == value, f"{name} has changed {path}"
