"""The master performs the items of an outbox on cells, and pays only for those that it uses."""

import asyncio
import json
import logging
import random
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from typing import Any

import pytest

from clusterconsensus import ApplyError, Machine, OutboxHandler, Refusal, Table, outbox
from clusterconsensus.machine.cells.values.reader import Reader
from clusterconsensus.runtime.duties.outbox_items import OutboxItems
from tests.harness.ports import Ports
from tests.machine.on_cells.ledger import Stage, driver_of
from tests.participant.helpers import STEADY, make, run
from tests.runtime.duties.outbox_world import Charge, Shop, simulate
from tests.support.patience import until


@dataclass
class Customer:
    mails: int = 0


@dataclass
class Mail:
    customer: Customer = field(default_factory=Customer)


class Mailer(Machine):
    customer: Customer = Customer()
    unpaid: dict[int, Mail] = {}  # noqa: RUF012
    other: dict[int, Mail] = {}  # noqa: RUF012

    def write(self, count: int, is_shared: bool = False) -> None:
        self.unpaid |= {n: Mail(self.customer) if is_shared else Mail() for n in range(count)}

    def edit(self, seed: int) -> None:
        edit(self.unpaid, seed)
        assert type(self.unpaid) is dict

    def replace(self) -> None:
        self.other, self.unpaid = self.unpaid, {7: Mail()}

    def share(self) -> None:
        self.other = self.unpaid

    def record_and_undo(self, key: int) -> str:
        try:
            self.charged(key, Mail(), "read and refuse")
        except Refusal:
            return json.dumps(list(self.unpaid))
        raise AssertionError

    def hold(self) -> None:
        stages[-1].hold()

    @outbox("unpaid")
    def charged(self, key: int, mail: Mail, result: str) -> None:
        self.customer.mails += 1
        if "read" in result:
            assert key not in self.unpaid
        if "refuse" in result:
            raise Refusal("cancelled")


class TableMailer(Machine):
    customer: Customer = Customer()
    unpaid: Table[int, Mail] = {}  # noqa: RUF012

    def write(self, count: int) -> None:
        self.unpaid.update({n: Mail() for n in range(count)})

    @outbox("unpaid")
    def charged(self, key: int, mail: Mail, result: str) -> None:
        self.customer.mails += 1


class LooseMailer(Machine, atomic_since=None):
    unpaid: dict[int, int] = {}  # noqa: RUF012
    receipt: Any = None

    def write(self) -> None:
        self.unpaid[0] = 1

    @outbox("unpaid")
    def charged(self, key: int, cents: int, result: str) -> None:
        if result == "declined":
            self.unpaid[key] = cents
            raise ValueError(result)
        self.receipt = (each for each in result) if result == "unstorable" else result


stages = []


def edit(items, seed):
    rng = random.Random(seed)
    for _ in range(rng.randrange(4)):
        key = rng.randrange(6)
        if rng.random() < 0.5:
            items.pop(key, None)
        if rng.random() < 0.6:
            items.setdefault(key, Mail()).customer.mails += 1


def returning(result):
    async def perform(key, item):
        return result

    return perform


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.essential
def test_item_whose_method_refuses_is_performed_once(caplog):
    async def scenario(members):
        await members["a"].call(Mailer.write, 1)
        await asyncio.sleep(4)
        assert (members.keys(), members.statistics().pending) == ([0], 0)

    simulate(scenario, returning("refuse"), kind=Mailer)
    assert not [each for each in warnings(caplog) if "dropped" in each]


@pytest.mark.essential
def test_item_whose_result_cannot_be_stored_is_performed_once_by_one_master():
    async def scenario(members):
        await members["a"].call(LooseMailer.write)
        await asyncio.sleep(20)
        assert (members.keys(), members.statistics().undone) == ([0], 1)
        assert driver_of(members["a"]).parts.applier.method_exceptions["charged"] > 3

    simulate(scenario, returning("unstorable"), names="abc", kind=LooseMailer)


@pytest.mark.essential
def test_item_that_a_failed_call_has_added_again_is_performed_again():
    results = ["paid", "declined"]

    async def perform(key, item):
        return results.pop()

    async def scenario(members):
        await members["a"].call(LooseMailer.write)
        await asyncio.sleep(20)
        assert (members["a"].state.unpaid, members["a"].state.receipt) == ({}, "paid")

    simulate(scenario, perform, kind=LooseMailer)


@pytest.mark.essential
def test_item_that_its_method_adds_again_pauses_longer_each_time(caplog):
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(1)
        assert len(members.requests) == members.statistics().performed == 3
        assert members.statistics().problem == "its method has added it again"
        assert members["a"].state.unpaid == {"x": Charge(1, 4)}

    simulate(scenario, returning("failed"))
    assert not warnings(caplog)


@pytest.mark.essential
def test_items_that_share_a_record_cause_a_warning_and_count_once(caplog):
    async def scenario(members):
        await members["a"].call(Mailer.write, 4, True)
        await asyncio.sleep(1)
        assert (members.statistics().pending, members.statistics().performed) == (0, 4)

    simulate(scenario, kind=Mailer)
    [warning] = warnings(caplog)
    assert "a record that it shares" in warning


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Mailer, TableMailer])
def test_work_for_an_item_does_not_grow_with_the_backlog(kind, monkeypatch):
    records = []

    def counting(reader, cell, read=Reader.read):
        value = read(reader, cell)
        records.append(len(value) if type(value) is dict else 1)
        return value

    async def scenario(members):
        await members["a"].call(kind.write, 300)
        await asyncio.sleep(3)
        assert members.statistics().performed == 300
        assert sum(records) < 10 * 300

    monkeypatch.setattr(Reader, "read", counting)
    simulate(scenario, kind=kind)


def test_follower_reads_no_outbox_until_it_becomes_master(monkeypatch):
    async def scenario(members):
        readers = set()

        def noting(items, query, read=OutboxItems._read):
            readers.add(items)
            return read(items, query)

        await members.stop("b")
        await members.start("b", Mailer)
        monkeypatch.setattr(OutboxItems, "_read", noting)
        await members["a"].call(Mailer.write, 2)
        await asyncio.sleep(1)
        assert len(readers) == 1
        assert members.statistics("b").pending == 2
        await members["a"].transfer_master("b")
        await asyncio.sleep(1)
        assert members.statistics("b").performed == 2

    simulate(scenario, names="abc", kind=Mailer, has_handler=False)


def test_master_that_has_missed_its_successors_result_does_not_warn(caplog):
    async def scenario(members):
        async def perform(key, item):
            await asyncio.sleep(3 if len(members.requests) == 1 else 0)
            return "paid"

        members.function = perform
        await members["a"].call(Mailer.write, 1)
        for name in "ba":
            await asyncio.sleep(0.5)
            await members["a"].transfer_master(name)
        await asyncio.sleep(3)
        assert [each.member for each in members.requests] == ["a", "b"]

    simulate(scenario, names="ab", kind=Mailer)
    assert not [each for each in warnings(caplog) if "outbox" in each]


@pytest.mark.essential
def test_plain_dict_keeps_its_type_its_order_and_its_undo():
    async def scenario(members):
        member, expected = members["a"], {}
        for seed in range(40):
            await member.call(Mailer.edit, seed)
            edit(expected, seed)
            assert await member.read(lambda it: [*it.unpaid.items()]) == [*expected.items()]
        await member.call(Mailer.replace)
        assert (member.state.other, member.state.unpaid) == (expected, {7: Mail()})
        assert await member.call(Mailer.record_and_undo, 7) == "[7]"
        with pytest.raises(ApplyError, match="cannot share its dict"):
            await member.call(Mailer.share)
        await member.call(Mailer.charged, 7, Mail(), "read")
        assert await member.read(lambda it: (type(it.unpaid), len(it.unpaid))) == (dict, 0)

    simulate(scenario, kind=Mailer, has_handler=False)


@pytest.mark.essential
def test_attempt_and_status_read_nothing_beside_a_slow_call(tmp_path, monkeypatch):
    async def main():
        stages.append(stage := Stage())
        has_begun, may_end, has_ended = asyncio.Event(), asyncio.Event(), asyncio.Event()
        reads = []

        async def perform(key, item):
            has_begun.set()
            await may_end.wait()
            has_ended.set()
            return "paid"

        def noting(items, query, read=OutboxItems._read):
            reads.append(items.is_busy)
            return read(items, query)

        monkeypatch.setattr(OutboxItems, "_read", noting)
        handlers = [OutboxHandler(Mailer.charged, perform)]
        with closing(Ports()) as ports:
            options = {"state": Mailer(), "settings": STEADY, "outbox_handlers": handlers}
            member = make(tmp_path, "a", {"a": ports.take()}, **options)
            await member.start()
        async with aclosing(member):
            await member.call(Mailer.write, 1)
            await has_begun.wait()
            slow = asyncio.ensure_future(member.call(Mailer.hold))
            try:
                await until(lambda: driver_of(member).parts.call_thread.is_busy)
                may_end.set()
                await has_ended.wait()
                assert member.status().outboxes["unpaid"].pending == 1
            finally:
                stage.may_leave.set()
            await slow
            await until(lambda: member.status().outboxes["unpaid"].performed)
        assert not any(reads)

    run(main())
