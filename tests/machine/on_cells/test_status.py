"""The status of a class on cells names its problems, also while its member is busy."""

import asyncio
import json
from contextlib import closing, suppress
from dataclasses import dataclass
from urllib.request import ProxyHandler, build_opener

import pytest

from clusterconsensus import Index, Machine, Refusal, Table, outbox
from clusterconsensus.admin import Admin
from clusterconsensus.cli.main import main as command_line
from clusterconsensus.machine.cells.engine import Engine
from clusterconsensus.machine.cells.sessions import costs
from clusterconsensus.machine.cells.values.reader import Reader
from clusterconsensus.monitoring.health import findings
from clusterconsensus.runtime import queries
from clusterconsensus.runtime.execution import fork, slow_calls
from tests.harness.ports import Ports
from tests.machine.on_cells.ledger import Ledger, Stage, driver_of, held_call, ledgers
from tests.participant.helpers import STEADY, cluster, run
from tests.runtime.duties.outbox_world import simulate
from tests.support.patience import PATIENCE, until


@dataclass
class Row:
    number: int


class Stock(Machine):
    plain: dict[int, Row] = {}  # noqa: RUF012
    rows: Table[int, Row] = {}  # noqa: RUF012
    by_number = Index(rows, lambda row: row.number)
    blob: bytearray = bytearray()
    count: int = 0

    def fill(self, count: int) -> None:
        self.plain = {n: Row(n) for n in range(count)}
        self.blob = bytearray(count * 100)

    def touch_dict(self) -> None:
        self.plain[0].number += 1

    def touch_blob(self) -> None:
        self.blob[0] = 1

    def take(self) -> None:
        self.count += 1
        raise Refusal("sold out")

    def take_many(self, count: int) -> None:
        self.count = len(self.plain)
        for _ in range(count):
            with suppress(Refusal):
                self.take()

    def insert(self, count: int) -> None:
        for number in range(count):
            if not self.by_number(number):
                self.rows[number] = Row(number)

    def share(self, count: int) -> None:
        self.rows.update(dict.fromkeys(range(count), Row(0)))

    def touch_shared(self) -> None:
        self.rows[0].number += 1

    def assign(self, count: int) -> None:
        self.rows = {n: Row(n) for n in range(count)}
        for number in range(count):
            assert self.by_number(number)


@pytest.fixture
def _low_limits(monkeypatch):
    for name in ("SLOW_COST", "LARGE_CELL_BYTES", "SLOW_SAVED_COST", "MANY_ROWS", "SLOW_HOLDERS"):
        monkeypatch.setattr(costs, name, getattr(costs, name) // 100)
    monkeypatch.setattr(costs, "SLOW_RECHECKS", 100)
    monkeypatch.setattr(costs, "SLOW_REBUILT_ROWS", 100)


@pytest.mark.essential
@pytest.mark.usefixtures("_low_limits")
@pytest.mark.parametrize(
    ("filled", "call", "words"),
    [
        (200, ["touch_dict"], ["whole attribute plain", "type Table"]),
        (50, ["take_many", 40], ["the attribute plain again", "return its failure"]),
        (0, ["insert", 30], ["index by_number checks", "frozen"]),
        (0, ["assign", 30], ["builds the index by_number", "clear()"]),
        (200, ["touch_shared"], ["many rows of rows share", "by its key"]),
        (50, ["touch_shared"], []),
        (50, ["touch_dict"], []),
        (200, ["touch_blob"], []),
        (50, ["take_many", 3], []),
        (0, ["insert", 5], []),
    ],
)
def test_only_a_costly_call_is_named_with_its_remedy(filled, call, words, caplog, monkeypatch):
    name, *arguments = call

    async def scenario(members):
        member = members["a"]
        await member.call(Stock.share if name == "touch_shared" else Stock.fill, filled)
        await member.call(getattr(Stock, name), *arguments)
        texts = [each.text for each in findings(member.status()) if "is slow" in each.text]
        assert len(texts) == caplog.text.count(f"Stock.{name} is slow") == bool(words)
        assert all(word in texts[0] for word in words)
        monkeypatch.setattr(slow_calls, "REMEMBERED_SECONDS", 0)
        assert not member.status().methods[name].slowness

    simulate(scenario, kind=Stock, has_handler=False)


def with_index(key):
    class Numbers(Machine):
        rows: Table[int, int] = {}  # noqa: RUF012
        by_key = Index(rows, key)

        def put(self, key: int, number: int) -> None:
            self.rows[key] = number

    return Numbers


@pytest.mark.essential
def test_row_that_a_new_index_leaves_out_is_reported_until_a_call_corrects_it():
    old, new = with_index(lambda number: number), with_index(lambda number: 1 // number)

    async def scenario(members):
        await members["a"].call(old.put, 1, 0)
        await members.stop("a")
        await members.start("a", new, has_handler=False)
        await members["a"].read(lambda _: None)
        assert "leaves out 1 row" in members["a"].status().index_problems["by_key"]
        await members["a"].call(new.put, 1, 1)
        assert not members["a"].status().index_problems

    simulate(scenario, kind=old, has_handler=False)


@pytest.mark.essential
def test_idle_members_free_the_values_that_no_query_uses(monkeypatch):
    cells = []

    def noting(reader, cell, read=Reader.read):
        cells.append(cell)
        return read(reader, cell)

    async def decoders(members):
        found = ""
        for name in "ab":
            cells.clear()
            await members[name].read(lambda stock: len(stock.plain))
            found += name if cells else ""
        return found

    async def scenario(members):
        await members["a"].call(Stock.fill, 3)
        assert await decoders(members) == "ab"
        for _ in range(3):
            await asyncio.sleep(2)
            assert await decoders(members) == ""
        await asyncio.sleep(10)
        assert await decoders(members) == "ab"

    monkeypatch.setattr(queries, "SWEEP_SECONDS", 3)
    monkeypatch.setattr(Reader, "read", noting)
    simulate(scenario, names="ab", kind=Stock, has_handler=False)


def fetch(address, path):
    with build_opener(ProxyHandler({})).open(f"http://{address}{path}", timeout=PATIENCE) as reply:
        return reply.read().decode()


@pytest.mark.slow
def test_command_and_admin_listener_name_a_running_call(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(slow_calls, "REPORT_SECONDS", 0.01)

    async def main():
        with closing(Ports()) as ports:
            address = ports.take()
            async with (
                ledgers(tmp_path, "a") as (members, stage),
                Admin(members["a"], address=address),
            ):
                slow = await held_call(members, stage)
                await until(lambda: members["a"].status().methods["add_slowly"].slowness)
                await asyncio.to_thread(command_line, ["status", "--address", address])
                assert "has not returned" in await asyncio.to_thread(fetch, address, "/status")
                stage.may_leave.set()
                await slow

    run(main())
    assert "the method add_slowly is slow, because a call has not" in capsys.readouterr().out


class Billing(Ledger):
    unpaid: dict[int, int] = {}  # noqa: RUF012

    @outbox("unpaid")
    def charged(self, key: int, cents: int, result: bool) -> None:
        pass


@pytest.mark.slow
def test_status_and_metrics_respond_during_a_bulk_write(tmp_path, monkeypatch):
    stage = Stage()

    def apply_slowly(engine, writes, apply=Engine.apply_to_copy):
        with engine.lock:
            stage.hold()
        return apply(engine, writes)

    async def main():
        with closing(Ports()) as ports:
            address = ports.take()
            async with cluster(tmp_path, settings=STEADY) as members:
                member = await members.start("a", state=Billing())
                await member.init_master()
                await member.call(Billing.token)
                monkeypatch.setattr(fork, "BULK_BYTES", 0)
                monkeypatch.setattr(queries, "SWEEP_SECONDS", 0)
                monkeypatch.setattr(Engine, "apply_to_copy", apply_slowly)
                call = asyncio.ensure_future(member.call(Billing.fill, 1))
                try:
                    await until(stage.has_entered.is_set)
                    async with Admin(member, address=address):
                        assert json.loads(await asyncio.to_thread(fetch, address, "/status"))
                        assert "outbox" in await asyncio.to_thread(fetch, address, "/metrics")
                    assert driver_of(member).parts.call_thread.is_busy
                finally:
                    stage.may_leave.set()
                assert await call == 1

    run(main())
