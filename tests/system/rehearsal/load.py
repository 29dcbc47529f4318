"""The customers: requests at a constant rate, and an audit of what became of them."""

import asyncio
import itertools
import time
from typing import TextIO

from tests.system.rehearsal.balancer import Balancer, NotSentError
from tests.system.rehearsal.commands import StepError
from tests.system.rehearsal.ledger import Count, Keys, Prices, Work
from tests.system.rehearsal.plan import PATIENCE_SECONDS, Plan
from tests.system.rehearsal.results import Result
from tests.system.rehearsal.shop.layout import PAGE_KEYS, SLOW_SECONDS

KINDS = (*4 * ("session", "order", "visit", "sale"), "session", "session", "stock", "stock")
"""Requests start in pairs, so that two compete for the lock."""
STRIDE = 7919
"""A prime, which spreads the writes over all keys."""


class Load:
    """Runs in the balancer's event loop. A request starts on time however many are waiting.

    Arguments:
        work: The file to which the application's jobs and lock holders append.
        log: Receives a line for each failed or slow request.
    """

    def __init__(self, balancer: Balancer, plan: Plan, work: TextIO, log: TextIO) -> None:
        self._balancer = balancer
        self._plan = plan
        self._work_file = work
        self._log = log
        self._keys = Keys(plan.keys)
        self._counts = {"visit": Count(), "sale": Count()}
        self.prices = Prices()
        self._work = Work(plan.tick_seconds)
        self._result = Result()
        self._requests: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start sending. What the jobs have done until now belongs to no step."""
        self._work_file.read()
        self._sender = asyncio.create_task(self._send())

    async def stop(self) -> None:
        """Stop sending, and abandon the open requests."""
        for task in (tasks := [self._sender, *self._requests]):
            task.cancel()
        await asyncio.wait(tasks)

    async def _send(self) -> None:
        start = time.monotonic()
        for number in itertools.count():
            due = start + (number - number % 2) / self._plan.requests_per_second
            await asyncio.sleep(due - time.monotonic())
            kind = KINDS[number % len(KINDS)]
            task = asyncio.create_task(self._request(kind, number + 1, due, self._result))
            self._requests.add(task)
            task.add_done_callback(self._requests.discard)

    async def _request(self, kind: str, serial: int, due: float, result: Result) -> None:
        key = serial * STRIDE % self._plan.keys
        path = {"session": f"/session/{key}/{serial}", "order": f"/order/{serial}"}
        problem, sent = "", time.time()
        try:
            value = await self._balancer.request(path.get(kind, f"/{kind}"))
        except StepError as error:
            result.failed += 1
            if kind != "stock":  # a dead holder's lock stays taken for its TTL
                result.failed_at.append(due)
            problem = str(error)
            if kind in self._counts and not isinstance(error, NotSentError):
                self._counts[kind].unknown += 1
        else:
            if kind == "session":
                self._keys.acknowledged[key] = (serial, time.time())
            elif kind == "order":
                self._work.orders[serial] = time.time()
            elif kind == "visit":
                self._counts[kind].acknowledge(value, time.time())
            elif kind == "sale":
                self._counts[kind].acknowledge(value[0], time.time())
                self.prices.acknowledge(value[1], sent, time.time())
        seconds = time.monotonic() - due
        result.requests += 1
        result.longest_seconds = max(result.longest_seconds, seconds)
        if problem or seconds > SLOW_SECONDS:
            print(time.strftime("%X"), kind, f"{seconds:.2f} s", problem, file=self._log)

    async def audit(self) -> Result:
        """Check everything, and return the result since the last audit. The load continues."""
        began, ask = time.time(), self._balancer.request
        print(time.strftime("%X"), "-- audit", file=self._log)
        stored: dict[int, int] = {}
        for page in range(-(-self._plan.keys // PAGE_KEYS)):
            stored.update(await ask(f"/sessions/{page}"))
        lost = self._keys.lost(stored, began)
        lost += await self._finish_work(began)
        began, totals = time.time(), await ask("/totals")
        if totals["records"] != self._plan.records:
            raise StepError(f"the till has {totals['records']} of {self._plan.records} records")
        result, self._result = self._result, Result()
        await asyncio.gather(*self._requests)
        for kind, count in self._counts.items():
            lost += count.lost(totals[kind], began)
            result.repeated_writes += count.repeated(totals[kind])
        result.lost = lost
        result.repeated_jobs = self._work.repeated()
        result.missed_ticks = self._work.missed_ticks()
        result.lock_overlaps = self._work.overlaps()
        result.wrong_prices = self.prices.wrong()
        return result

    async def _finish_work(self, before: float) -> list[float]:
        """Wait for the orders and the ticks up to a time, and return the lost orders."""
        is_drained = False
        while time.time() < before + PATIENCE_SECONDS:
            is_drained = is_drained or not await self._balancer.request("/backlog")
            self._work.read(self._work_file.readlines())
            is_done = is_drained or not self._work.waiting(before)
            if is_done and self._work.has_ticked(before - self._plan.tick_seconds):
                return self._work.lost(before)
            await asyncio.sleep(0.1)
        raise StepError(f"the jobs or the schedule have stalled for {PATIENCE_SECONDS:g} s")
