"""The measurements of one running system, and the verification of its balances."""

import asyncio
import itertools
import random
import signal
import statistics
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack

import msgspec

from bench.compare.classes.bank import Records
from bench.compare.classes.system import (
    ACCOUNTS,
    CALLERS,
    DEPOSIT_CENTS,
    START_SECONDS,
    System,
    Target,
)
from bench.support.processes import BenchError, Child, Command
from bench.support.workload import Load, closed_loop
from tests.harness.processes import send

THREADS = 32
PROCESSES = 8
WARM_UP_CALLS = 30
"""The deposits of each blocking thread in which it opens its connections."""
PAYOUT_CENTS = 7
PAYOUTS_PER_SECOND = 10
"""The rate of the single payouts. At a much higher one, they would not find the system idle."""
BATCH_PER_SECOND = 320
"""A batch has this many payouts for each second of a measurement."""
RECORD_SECONDS = 150.0
"""How long a system may take to perform and record its pending payouts."""


class Turn:
    """One system's turn. ``seconds`` is the duration of one measurement."""

    def __init__(self, system: System, bank: Records, seconds: float) -> None:
        self._system = system
        self._bank = bank
        self._seconds = seconds
        self._balances: Counter[str] = Counter()
        self._paid: Counter[str] = Counter()
        self._keys = (f"key-{number}" for number in itertools.count())

    async def run(self, *, calls_only: bool = False) -> dict[str, float]:
        """Return the figure of each row. Raise ``BenchError`` if a call or a balance is wrong.

        With ``calls_only``, leave out the rows for one key, for effects and for the failover.
        """
        await self._deposits(ACCOUNTS, CALLERS)  # a warm-up, which also opens the connections
        figures = {
            "write": (await self._deposits(ACCOUNTS, 1)).median_ms,
            "read": (await self._reads(1)).median_ms,
            "many_keys": (await self._deposits(ACCOUNTS, CALLERS)).per_second,
            "reads": (await self._reads(CALLERS)).per_second,
        }
        if (target := self._system.blocking_target()) is not None:
            figures["threads"] = await self._blocking_deposits(target, 1, THREADS)
            figures["processes"] = await self._blocking_deposits(target, PROCESSES, 1)
        if not calls_only:
            figures["one_key"] = (await self._deposits(ACCOUNTS[:1], CALLERS)).per_second
            await self._payouts(CALLERS)  # another warm-up
            figures["effect"] = await self._time_to_effect_ms()
            figures["effects"] = await self._effects_per_second()
            figures["pause"] = await self._pause_ms()
        await self._verify()
        return figures

    async def _reads(self, callers: int) -> Load:
        load = await closed_loop(
            lambda number: self._system.read(ACCOUNTS[number % CALLERS]),
            outstanding=callers,
            seconds=self._seconds,
        )
        return _checked(load)

    async def _blocking_deposits(self, target: Target, processes: int, threads: int) -> float:
        """Return the deposits per second of new processes, each with this many threads."""

        def run(seconds: float, least_count: int = 0) -> float:
            began = time.monotonic()
            for child in children:
                child.send(Command("deposit", count=least_count, at=began + seconds))
            counts = Counter[str]()
            for child in children:
                counts.update(child.receive(dict[str, int], START_SECONDS))
            self._balances.update({name: count * DEPOSIT_CENTS for name, count in counts.items()})
            return counts.total() / (time.monotonic() - began)

        with ExitStack() as stack:
            children = []
            for number in range(processes):
                arguments = [
                    msgspec.json.encode(target).decode(),
                    str(threads),
                    str(number * threads),
                ]
                log = self._system.host.directory / f"blocking-{number}.log"
                child = Child("a blocking caller", "compare.classes.blocking", arguments, log)
                children.append(stack.enter_context(child))
            await asyncio.to_thread(run, 0.0, WARM_UP_CALLS)
            return await asyncio.to_thread(run, self._seconds)

    async def _deposit(self, account: str, key: str | None = None) -> None:
        await self._system.deposit(account, DEPOSIT_CENTS, key)
        self._balances[account] += DEPOSIT_CENTS

    async def _payout(self, account: str) -> None:
        await self._system.payout(account, PAYOUT_CENTS, next(self._keys))
        self._balances[account] -= PAYOUT_CENTS
        self._paid[account] += PAYOUT_CENTS

    async def _deposits(self, accounts: Sequence[str], callers: int) -> Load:
        load = await closed_loop(
            lambda number: self._deposit(accounts[number % len(accounts)]),
            outstanding=callers,
            seconds=self._seconds,
        )
        return _checked(load)

    async def _payouts(self, count: int) -> None:
        """Request payouts from all callers, and wait until they are recorded."""
        load = await closed_loop(
            lambda number: self._payout(ACCOUNTS[number % CALLERS]),
            outstanding=CALLERS,
            count=count,
        )
        _checked(load)
        await self._await_payouts(ACCOUNTS)

    async def _await_payouts(self, accounts: Sequence[str]) -> float:
        """Wait until all payouts are recorded, and return when the last one reached the bank."""

        async def await_record(account: str) -> None:
            while (await self._system.read(account))[1] < self._paid[account]:  # noqa: ASYNC110
                await asyncio.sleep(0.005)

        try:
            async with asyncio.timeout(RECORD_SECONDS):
                # Reads would slow the system down, so they begin only after the last effect.
                arrived = await self._bank.arrival(self._paid.total() // PAYOUT_CENTS)
                await asyncio.gather(*map(await_record, accounts))
        except TimeoutError:
            raise BenchError(f"a payout was not recorded within {RECORD_SECONDS:g} s") from None
        return arrived

    async def _time_to_effect_ms(self) -> float:
        delays = []
        for account in ACCOUNTS[: max(1, round(self._seconds * PAYOUTS_PER_SECOND))]:
            # At a fixed interval, the calls could fall into step with a system's polls.
            await asyncio.sleep(random.uniform(0.5, 1.5) / PAYOUTS_PER_SECOND)
            began = time.monotonic()
            await self._payout(account)
            delays.append(await self._await_payouts([account]) - began)
        return 1000 * statistics.median(delays)

    async def _effects_per_second(self) -> float:
        """Time whole batches, because the systems divide a payout's work differently."""
        batch = max(1, round(self._seconds * BATCH_PER_SECOND))
        count = 0
        began = time.monotonic()
        while (elapsed := time.monotonic() - began) < self._seconds:
            await self._payouts(batch)
            count += batch
        return count / elapsed

    async def _pause_ms(self) -> float:
        """Kill the leader, and return the duration of the longest of the next deposits.

        They go to all accounts, because Restate has a leader for each partition.
        """
        pids = await self._system.leader_pids()
        ends = [time.monotonic()]
        for pid in pids:
            send(pid, signal.SIGKILL)

        async def deposit_to_all() -> None:
            for account in ACCOUNTS:
                await self._deposit_through_outage(account)
                ends.append(time.monotonic())

        await asyncio.gather(self._system.fail_over(), deposit_to_all())
        return 1000 * max(end - start for start, end in itertools.pairwise(ends))

    async def _deposit_through_outage(self, account: str) -> None:
        key = next(self._keys)
        while True:
            try:
                return await self._deposit(account, key)
            except self._system.outage_errors:
                await asyncio.sleep(0.01)

    async def _verify(self) -> None:
        for account in ACCOUNTS:
            found = await self._system.read(account)
            if found != (expected := (self._balances[account], self._paid[account])):
                raise BenchError(f"{account} has (balance, paid) = {found} instead of {expected}")
        if (total := await self._bank.total()) != self._paid.total():
            raise BenchError(f"the bank has paid {total} cents instead of {self._paid.total()}")


def _checked(load: Load) -> Load:
    if load.failures or not load.operations:
        raise BenchError(f"{load.failures} calls failed, the first with {load.first_error}")
    return load
