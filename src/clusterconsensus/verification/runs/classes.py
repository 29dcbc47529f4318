"""Versions of a class whose results form a chain, so that a lost or repeated call shows."""

import asyncio
from dataclasses import dataclass
from typing import Any

from clusterconsensus.errors import Refusal
from clusterconsensus.machine import Machine, Table, outbox, query, timer
from clusterconsensus.simulation.world.loop import SimulatedLoop

SLOTS = 5
KEPT_SECONDS = 1.0

type Link = tuple[int, int, int]
"""The number of a link, the previous link's stamp, and its own."""


@dataclass(frozen=True)
class Page:
    """A row, which may be large."""

    text: str
    stamp: int


def _no_rows() -> Any:
    return {}


class Chain(Machine):
    """A deterministic class."""

    length: int = 0
    stamp: int = 0
    pages: Table[int, Page] = _no_rows()
    ends_at: Table[int, float] = _no_rows()
    unsent: Table[int, int] = _no_rows()

    def write(self, slot: int, size: int) -> Link:
        """Store a page of about this many bytes, which expires."""
        link = self._link()
        self.pages[slot] = Page(f"{self.stamp:08x}" * (size // 8), self.stamp)
        self.ends_at[slot] = self.context.time + KEPT_SECONDS
        return link

    def send(self) -> Link:
        """Add an item to the outbox."""
        link = self._link()
        self.unsent[self.length] = self.stamp
        return link

    def refuse(self) -> Link:
        """Change the state, and be undone."""
        raise Refusal(f"refused at {self._link()}")

    def fail(self) -> Link:
        """Like ``refuse``, but a series of these makes the master hand over."""
        raise ValueError(f"failed at {self._link()}")

    @outbox("unsent")
    def sent(self, key: int, stamp: int, receipt: int) -> None:
        """Accept or discard an item."""
        if receipt % 3 == 0:
            raise Refusal("discarded")

    def _expired(self, now: float) -> list[int]:
        return [slot for slot, ends_at in self.ends_at.items() if ends_at <= now]

    @timer(when=_expired)
    def expire(self) -> None:
        """Delete the expired pages."""
        for slot in self._expired(self.context.time):
            del self.pages[slot], self.ends_at[slot]

    @query
    def head(self) -> tuple[int, int]:
        """Return the number and the stamp of the last link."""
        return self.length, self.stamp

    def _link(self) -> Link:
        previous = self.stamp
        self.length += 1
        self.stamp = self._new_stamp()
        return self.length, previous, self.stamp

    def _new_stamp(self) -> int:
        return self.context.random.getrandbits(32) ^ self.context.token % 2**32


class Unsteady(Chain):
    """Reads the simulated clock. So each run of a call has another result, but a seed repeats."""

    def _new_stamp(self) -> int:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        return super()._new_stamp() ^ int(loop.time() * 1e9) % 2**32


class Edited(Unsteady):
    """Has another attribute and other results, without a new version."""

    edits: Table[int, int] = _no_rows()

    def _new_stamp(self) -> int:
        self.edits[self.length % SLOTS] = self.length
        return super()._new_stamp() // 2


class Second(Unsteady, version=2, retired=["edits"]):
    """Once all members have it, the master logs its version, and erases the retired data."""

    def _new_stamp(self) -> int:
        return super()._new_stamp() + self.context.version
