"""A newcomer's program, and a cluster in which each member imports its own copy of it."""

import sys
from contextlib import asynccontextmanager
from textwrap import indent
from types import ModuleType

from msgspec.structs import replace

from clusterconsensus import EventHandler
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY, make

SETTINGS = replace(STEADY, heartbeat_seconds=0.01, retry_seconds=0.02, snapshot_on_close=False)

PROGRAM = """\
import asyncio, itertools, os, random, secrets, time
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Any
from uuid import UUID, uuid4

from clusterconsensus import EventHandler, Machine

class Plain:
    pass
{top}

class Shop(Machine):
    value: Any = None
{attributes}

    {header}:
{body}
"""


def source(body="pass", *, header="def run(self)", attributes="", top=""):
    return PROGRAM.format(
        top=top, attributes=indent(attributes, " " * 4), header=header, body=indent(body, " " * 8)
    )


class Deployment:
    """Members in this process that share no class or global variable, like separate processes."""

    def __init__(self, base, text, addresses, monkeypatch):
        self._base, self._addresses, self._monkeypatch = base, addresses, monkeypatch
        self._path = base / "newcomer.py"
        self._path.write_text(text)
        self._code = compile(text, str(self._path), "exec")
        self.size, self.members, self.programs = len(addresses), [], []

    @property
    def shop(self):
        return self.members[0]

    @property
    def program(self):
        return self.programs[0]

    async def items(self):
        """Return each member's current copy of the attribute ``items``."""
        return [await member.read(lambda shop: shop.items) for member in self.members]

    def _import(self):
        program = ModuleType("newcomer")
        program.__file__ = str(self._path)
        self._monkeypatch.setitem(sys.modules, "newcomer", program)
        exec(self._code, vars(program))
        return program

    async def start(self):
        self.members, self.programs = [], []
        for name in self._addresses:
            program = self._import()
            member = make(
                self._base,
                name,
                self._addresses,
                state=program.Shop(),
                settings=SETTINGS,
                event_handler=getattr(program, "Handler", EventHandler)(),
            )
            self.members.append(member)
            self.programs.append(program)
            await member.start()

    async def start_and(self, act):
        await self.start()
        return await act(self)

    async def stop(self):
        for member in reversed(self.members):
            await member.aclose()

    async def restart(self):
        """Restart without a new snapshot, so that the members replay their logs."""
        await self.stop()
        await self.start()
        await self.members[0].start_election()


@asynccontextmanager
async def deployment(base, text, size, monkeypatch):
    ports = Ports()
    held = Deployment(base, text, {name: ports.take() for name in "abc"[:size]}, monkeypatch)
    try:
        yield held
    finally:
        await held.stop()
        ports.close()
