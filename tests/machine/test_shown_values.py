"""A value that a read has shown changes only by a call, on every route that data can take (V12).

Each seed draws three correct versions of a class, and deploys them among kills, clean stops,
rollbacks, repairs, new hosts and backups. The oracle is what reads have shown.
"""

import asyncio
import re
from contextlib import suppress
from itertools import count
from operator import methodcaller
from random import Random

import pytest

from clusterconsensus import (
    ApplyError,
    DivergedError,
    Member,
    Participant,
    ReadFailedError,
    ReplayError,
    Settings,
)
from clusterconsensus.errors import SnapshotError
from clusterconsensus.runtime.versions.replay import recorder, records
from clusterconsensus.verification.deploys import process
from tests.machine.declared import treat_as_large
from tests.machine.shops import Shops, leaves, record, shop
from tests.support.searches import how_many

DECLARATIONS = [
    "int = {}",
    "str = 'text {}'",
    "float = {}.5",
    "Decimal = Decimal({})",
    "Size = list(Size)[{}]",
    "int | None = {} or None",
    "tuple[int, ...] = (1, {})",
    "list[int] = made(lambda: [{}])",
    "int = made(lambda: setting({}))",
]
METHODS = """
    charges: list[int] = []
    {budget}

    def build(self, name: str) -> None:
        self.orders.append(Order(name=name, payer=Payer({payer}), {order}))

    def charge(self{parameter}) -> None:
        self.charges.append({charged})
"""
REFUSAL = re.compile(
    r"(field \w+\.\w+|value of Shop\.\w+) has changed.*take a snapshot"
    r"|has no field '\w+', so its value would be lost.*Start a version"
    r"|deploy a class that supports version"
)
READ_SECONDS = 20
SETTLE_SECONDS = 8
"""Long enough for an election, a comparison, a repair and each member's snapshot."""


def versions(rng, text, since):
    """Return a line that a version adds, and whose number the later ones may change."""
    value, lines = rng.randrange(3), []
    for number in (1, 2, 3):
        value = rng.randrange(3) if rng.random() < 0.6 else value
        lines.append(text.format(value) if number >= since else "")
    return f"<{'¦'.join(lines)}>"


def fields(rng, names):
    for name in names:
        yield versions(rng, f"{name}: {rng.choice(DECLARATIONS)}", rng.choice([1, 2, 2, 3]))


def first_defaults(lines):
    """Return arguments with which later versions pass the first default of each field."""
    arguments = ""
    for line in lines:
        editions = line[1:-1].split("¦")
        first = next(filter(None, editions))
        name, value = re.fullmatch(r"(\w): .*? = (.*)", first).groups()
        argument = f"{name}={value.replace('made(lambda: ', '(')}, "
        arguments += f"<{'¦'.join(argument * (each not in ('', first)) for each in editions)}>"
    return arguments


def draw_classes(rng, is_declared):
    kind = rng.choice(["dataclass", "struct", "model"])
    name = rng.choice(["Sale", "Sale", "<Sale¦Sale¦Purchase>", "<Sale¦Purchase¦Purchase>"])
    payer_fields = list(fields(rng, "p"))
    order_fields = list(fields(rng, "abc"))
    source = record(kind, "Payer", "id: int = 0", *payer_fields)
    source += record(kind, name, "name: str", "payer: Payer = made(Payer)", *order_fields)
    source += f"Order = {name}\n"
    parameter = versions(rng, ", fee: int = {}", rng.choice([1, 2]))
    first_fee = "fee" if parameter.startswith("<,") else re.search(r"\d", parameter)[0]
    more = METHODS.format(
        budget=versions(rng, "budget: int = {}00", rng.choice([1, 2, 2])),
        parameter=parameter,
        payer=first_defaults(payer_fields),
        order=first_defaults(order_fields),
        charged=f"<{first_fee}¦fee¦fee>",
    )
    print(source, more)
    return {n: shop(source, n, is_declared=is_declared, more=more) for n in (1, 2, 3)}


def view(state):
    found = {f"charge {index}": each for index, each in enumerate(state.charges)}
    found |= {"budget": state.budget} if hasattr(state, "budget") else {}
    found |= {
        path: value
        for order in state.orders
        for path, value in leaves(order, order.name).items()
        if not path.endswith(" is set")
    }
    return found


class Operator:
    """The random steps of one seed, and the members that make up the cluster."""

    def __init__(self, shops, rng, classes, caplog):
        self.shops, self.rng, self.classes, self.caplog = shops, rng, classes, caplog
        self.running = dict.fromkeys(shops.processes, 1)
        """The number of each member's class."""
        self.numbers = count()

    @property
    def is_mixed(self):
        return len(set(self.running.values())) > 1

    def any_member(self):
        return self.rng.choice(list(self.running))

    async def read(self, name, seconds=READ_SECONDS):
        """Check a member's values, and return them. In a deploy, it may be waiting for a repair."""
        try:
            values = await self.shops.on(name, methodcaller("read", view, timeout=seconds))
        except ReadFailedError, DivergedError:
            if not self.is_mixed and seconds == READ_SECONDS:
                raise
            return {}
        for path, value in values.items():
            assert self.shops.shown.setdefault(path, value) == value, f"{name} has changed {path}"
        assert {path.partition(".")[0] for path in self.shops.shown} - {"budget"} <= {
            path.partition(".")[0] for path in values
        }, f"{name} has lost data"
        return values

    async def call(self):
        name = f"order {next(self.numbers)}"
        change = self.rng.choice(
            [
                ["place", [[{"name": name}]], {}],
                ["place", [[{"name": name, "payer": {}}]], {}],
                ["build", [name], {}],
                ["build", [name], {}],
                ["charge", [], {}],
            ]
        )
        print("call", change)
        try:
            await self.shops.on(self.any_member(), methodcaller("submit", change, timeout=20))
        except ApplyError as error:
            assert "runs another version of the class" in str(error)  # noqa: PT017
        seconds = self.rng.choice([0.01, 0.05, READ_SECONDS])
        await asyncio.gather(*(self.read(name, seconds) for name in self.running))
        if self.is_mixed and self.rng.random() < 0.4:
            members = {name: self.shops.processes[name].member for name in self.running}
            for name in [name for name, each in members.items() if each.is_master]:
                await self.deploy(name, self.rng.choice(list(self.running.values())))

    async def start(self, name, number):
        """Start a class, and return whether it was accepted. A refusal must name its remedy."""
        print("start", name, number)
        try:
            await self.shops.restart(name, self.classes[number])
        except ReplayError as error:
            print("refused:", error)
            assert REFUSAL.search(str(error))  # noqa: PT017
            return False
        return True

    async def deploy(self, name, number):
        """Stop a member in some way, and start a class. After a refusal, follow its remedy."""
        before, draw = self.running[name], self.rng.random()
        if draw < 0.25:
            await self.shops.close(name)
        if not await self.start(name, number):
            assert await self.start(name, before), "the class that ran last is refused"
            if number < before:
                return
            await asyncio.sleep(SETTLE_SECONDS)
            await self.shops.close(name)
            assert await self.start(name, number), "the remedy does not work"
        self.running[name] = number
        if draw > 0.7:
            assert await self.start(name, number), "a second restart is refused"
        await self.read(name)

    async def replace_host(self, old, number):
        """Let a new member join, and then remove an old one."""
        new = f"n{next(self.numbers)}"
        print("replace", old, "by", new, number)
        self.shops.add_host(new, self.classes[number])
        await self.shops.on(new, Participant.start)
        await self.shops.on(new, methodcaller("join", old, timeout=30))
        self.running[new] = number
        await self.read(new)
        await self.shops.on(new, methodcaller("remove_participant", old, timeout=30))
        await self.shops.close(old)
        del self.running[old]
        await self.read(new)

    async def replace_disk(self, name, number):
        print("wipe", name, number)
        for other in self.running:  # the wiped copy must not be the only usable one
            await self.read(other)
        self.shops.processes[name].crash()
        self.shops.add_host(name, self.classes[number])
        await self.shops.on(name, Participant.start)
        await asyncio.sleep(SETTLE_SECONDS)
        other = min(self.running.keys() - {name})
        await self.shops.on(other, methodcaller("replace_participant", Member(name, name)))
        self.running[name] = number
        await self.read(name)

    async def repair(self):
        """Restart a member in quarantine."""
        if len(self.running) > 1 and not self.is_mixed:
            name = self.any_member()
            print("quarantine", name)
            await self.read(name)
            applied = self.shops.processes[name].member.status().applied_sequence
            self.shops.processes[name].crash()
            quarantine = records.Quarantine(applied, "its memory was corrupt")
            records.write(
                self.shops.disks[name], "/data", records.QUARANTINE, quarantine, sync=True
            )
            assert await self.start(name, self.running[name])
            await self.read(name)

    async def snapshot(self):
        with suppress(SnapshotError, DivergedError):  # the member awaits or gets a repair
            await self.shops.on(self.any_member(), Participant.snapshot)

    async def restore_backup(self):
        """Restore a backup with this or the next class. It has the values of an earlier read."""
        if self.is_mixed:
            return
        source, is_fresh = self.any_member(), self.rng.random() < 0.4
        await asyncio.sleep(SETTLE_SECONDS)
        shown, number = await self.read(source), self.running[source]
        backup = await self.shops.backup(source, is_fresh=is_fresh)
        name, newer = f"r{next(self.numbers)}", min(3, number + self.rng.randrange(3))
        print("restore", source, is_fresh)
        self.shops.restore(name, backup, self.classes[newer])
        self.caplog.clear()
        if not await self.start(name, newer):
            assert await self.start(name, number), "the class of the backup is refused"
            await self.shops.close(name)
            assert await self.start(name, newer), "the remedy does not work"
        else:
            values = await self.shops.on(name, methodcaller("read", view))
            for path in values.keys() - shown.keys():
                field = re.findall(r"[a-z]+", path)[-1]
                assert re.search(rf"\b{field} ?=", self.caplog.text), f"{path} is a silent guess"
            if "charge.fee = " in self.caplog.text:  # the backup is older than the parameter
                shown = {path: each for path, each in shown.items() if "charge" not in path}
        values = await self.shops.on(name, methodcaller("read", view))
        assert {path: values.get(path) for path in shown} == shown
        self.shops.processes[name].crash()

    async def disturb(self):
        steps = [self.call] * 5 + [self.snapshot, self.repair, self.restore_backup, self.restart]
        for _ in range(self.rng.randrange(4)):
            await self.rng.choice(steps)()

    async def restart(self):
        name = self.any_member()
        await self.deploy(name, self.running[name])

    async def restart_all(self, number):
        """Kill all members at once, so that none has a copy that could repair the others."""
        for name in self.running:
            self.shops.processes[name].crash()
        started = await asyncio.gather(*(self.start(name, number) for name in self.running))
        for name, is_started in zip(list(self.running), started, strict=True):
            if is_started:
                self.running[name] = number
        for name in self.running:
            if self.running[name] != number:
                assert await self.start(name, self.running[name])
        await asyncio.sleep(SETTLE_SECONDS)

    async def roll_out(self, number):
        rng = self.rng
        if rng.random() < 0.25:
            await self.restart_all(number)
        while outdated := [name for name, each in self.running.items() if each != number]:
            name, draw = rng.choice(outdated), rng.random()
            if draw < 0.25:
                await self.replace_host(name, number)
            elif draw < 0.35 and len(self.running) > 1:
                await self.replace_disk(name, number)
            else:
                await self.deploy(name, number)
                if len(outdated) > 1 and rng.random() < 0.2:
                    await self.disturb()
                    await self.deploy(name, number - 1)
            await self.disturb()
        for name in self.running:
            await self.read(name)


QUICK_SEEDS = 2
SEEDS = [
    pytest.param(seed, marks=[pytest.mark.slow] * (seed >= QUICK_SEEDS))
    for seed in range(how_many(16, 400, "VALUE_SEEDS"))
]


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", SEEDS)
def test_shown_values_change_only_by_calls(seed, monkeypatch, caplog):
    async def scenario(shops):
        operator = Operator(shops, rng, classes, caplog)
        for _ in range(3):
            await operator.call()
        for number in (2, 3):
            await operator.disturb()
            await operator.roll_out(number)
        await operator.restore_backup()

    rng = Random(seed)
    monkeypatch.setattr(process, "SETTINGS", Settings(segment_bytes=65536))
    if seed % 8 < 6:  # above the sizes that the replay check and every comparison cover
        monkeypatch.setattr(recorder, "DIGEST_OBJECTS", 0)
        treat_as_large(monkeypatch, objects=1)
    classes = draw_classes(rng, is_declared=rng.random() < 0.75)
    Shops("abc" if seed % 2 else "a", classes[1], seed).run(scenario)
