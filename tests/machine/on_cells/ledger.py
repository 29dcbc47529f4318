"""A class whose calls a test can hold up, and a cluster of it in this process."""

import asyncio
import threading
import uuid
from contextlib import asynccontextmanager
from dataclasses import dataclass

from clusterconsensus import Index, Machine, Refusal, Table
from tests.participant.helpers import STEADY, cluster
from tests.support.patience import PATIENCE, until


class Stage:
    """The effects of the methods outside the state."""

    def __init__(self):
        self.runs = []
        self.has_entered = threading.Event()
        self.may_leave = threading.Event()
        self.action = lambda: None
        self.on_key = lambda: None

    def hold(self):
        self.has_entered.set()
        assert self.may_leave.wait(PATIENCE)


stages = [Stage()]


@dataclass
class Row:
    text: str


class Ledger(Machine):
    rows: Table[int, Row] = {}  # noqa: RUF012
    by_text = Index(rows, lambda row: stages[-1].on_key() or row.text)
    count: int = 0

    def add(self) -> str:
        self.count += 1
        self.rows[self.count] = Row(str(uuid.uuid4()))
        stages[-1].runs.append(self.rows[self.count].text)
        return self.rows[self.count].text

    def add_slowly(self) -> str:
        text = self.add()
        stages[-1].hold()
        return text

    def fill(self, count: int) -> int:
        for _ in range(count):
            self.add()
        return self.count

    def remove(self, key: int) -> None:
        del self.rows[key]

    def token(self) -> int:
        return self.context.token

    def act(self) -> bytes | None:
        self.count += 1
        return stages[-1].action()

    def refuse(self) -> None:
        raise Refusal("no")


def texts(ledger):
    return [row.text for row in ledger.rows.values()]


@asynccontextmanager
async def ledgers(path, names="abc", settings=STEADY, handler=None):
    """Yield a cluster whose master is ``a``, and its stage. Only ``a`` gets the handler."""
    stage = Stage()
    stages.append(stage)
    async with cluster(path, settings=settings) as members:
        try:
            for name in names:
                await members.start(name, state=Ledger(), handler=handler if name == "a" else None)
            await members["a"].init_master()
            for name in names[1:]:
                await members["a"].add_participant(members.member(name))
            yield members, stage
        finally:
            stage.may_leave.set()
    stages.remove(stage)


def driver_of(member):
    return member.client_access.driver()


async def held_call(members, stage, name="a"):
    """Return the task of a call that the master's event loop has stopped waiting for."""
    task = asyncio.ensure_future(members[name].call(Ledger.add_slowly))
    thread = driver_of(members["a"]).parts.call_thread
    await until(lambda: stage.has_entered.is_set() and thread.is_busy)
    return task
