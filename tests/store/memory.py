"""An in-memory store with the full store API, without a cluster, on the event loop's clock."""

import asyncio

from clusterconsensus.state import Context
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.member.housekeeping import HistoryRetention, Housekeeping
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.validation import check, check_question, key_bounds


class MemoryStore(BaseStore):
    def __init__(self) -> None:
        super().__init__()
        self.state = StoreState()
        self.housekeeping = Housekeeping(
            self.state,
            self.change,
            lambda: True,
            self.now,
            HistoryRetention(revisions=100, seconds=60.0),
        )
        self.submits = 0

    async def start(self):
        pass

    async def aclose(self):
        await self.settle()

    def now(self):
        return asyncio.get_running_loop().time()

    async def change(self, change, *, timeout=None):
        check(change)
        self.submits += 1
        await asyncio.sleep(0)
        return self.state.apply(change, Context(self.submits, 0, 0.0, 1))

    async def retry(self, error, *, timeout=None):
        raise error

    async def ask_all(self, questions, *, consistency="linearizable", timeout=None):
        for question in questions:
            check_question(question)
        await asyncio.sleep(0)
        return [self.state.query(question) for question in questions]

    def watch_range(self, question):
        check_question(question)
        return self.state.watches.open(*key_bounds(question), question.revision)


class Far(MemoryStore):
    """The same store, with added request latency."""

    def __init__(self, near):
        super().__init__()
        self.state = near.state
        self.change = near.change

    async def ask_all(self, questions, **options):
        await asyncio.sleep(0.02)
        return await super().ask_all(questions, **options)
