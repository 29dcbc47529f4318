"""A class with random results and large records, and members that replicate it."""

import asyncio
import os
from typing import Any
from uuid import uuid4

import msgspec

from clusterconsensus import Machine, Table, make_transport, query
from clusterconsensus.cli import main
from clusterconsensus.settings import KIB
from tests.participant.helpers import STEADY

IN_PARTS = msgspec.structs.replace(STEADY, max_batch_bytes=4 * KIB)
NO_ROWS: dict[Any, Any] = {}
ROWS = 30
"""With the settings above, a record of this many rows has eight parts."""


class Depot(Machine):
    rows: Table[int, bytes] = NO_ROWS
    notes: tuple[str, ...] = ()

    def __init__(self, rows: int = 0) -> None:
        super().__init__()
        self.rows = {number: os.urandom(KIB) for number in range(rows)}

    def note(self) -> str:
        self.notes += (uuid4().hex,)
        return self.notes[-1]

    def rewrite(self) -> int:
        self.rows.update({number: os.urandom(KIB) for number in range(ROWS)})
        return self.context.token

    def extend(self, number: int) -> None:
        self.rows[number] += b"."

    @query
    def content(self) -> tuple[dict[int, bytes], list[str]]:
        return dict(self.rows), list(self.notes)


async def start(held, name, transport="tcp", rows=0, **options):
    """Start a member of a ``Cluster``."""
    inner = make_transport(transport, held.member(name).address)
    return await held.start(name, state=Depot(rows), transport=inner, **options)


async def form(held, names, transport="tcp", rows=0):
    """Create a cluster whose founder has some rows, and return that member."""
    founder = await start(held, names[0], transport, rows)
    await founder.init_master()
    for name in names[1:]:
        await join(held, name, transport)
    return founder


async def join(held, name, transport="tcp"):
    """Add a new member, and return it."""
    master = await held.has_master()
    newcomer = await start(held, name, transport)
    await master.add_participant(held.member(name))
    return newcomer


async def command(*words):
    """Run a command beside the members, and return its exit status."""
    return await asyncio.to_thread(main, [str(each) for each in words])
