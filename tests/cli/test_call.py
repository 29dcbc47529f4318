"""``call`` and ``read`` reach a class by the names of its methods."""

import asyncio
import io
import json
import random
import sys
from collections import Counter
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import pytest

from clusterconsensus import Machine, Participant, Refusal, SettingsError, query
from clusterconsensus.admin import Admin
from clusterconsensus.cli import json_arguments, main
from clusterconsensus.cli.json_arguments import parse_arguments
from clusterconsensus.client.connector import ResponseLostError
from clusterconsensus.client.http_sender import HttpSender
from clusterconsensus.store import Store
from tests.harness.ports import Ports
from tests.participant.helpers import Book, run


@dataclass(frozen=True)
class Order:
    item: str
    count: int = 1


@dataclass(eq=False)
class Folder:
    parent: Folder | None


class Shop(Machine):
    orders: dict[int, Order] = {}  # noqa: RUF012
    calls: int = 0

    def place(self, number: int, order: Order) -> int:
        if number in self.orders:
            raise Refusal("that order exists\x1b[2J")
        self.orders[number] = order
        return len(self.orders)

    def put_back(self, orders: dict[int, Order], sold: Counter[int] | None = None) -> None:
        self.orders |= orders

    def count(self) -> int:
        self.calls += 1
        return self.calls

    def fail(self) -> None:
        raise KeyError("apple")

    @query
    def everything(self) -> dict[int, Order]:
        return self.orders

    @query
    def order(self, number: int) -> Order:
        return self.orders[number]

    @query
    def cycle(self) -> Folder:
        folder = Folder(None)
        folder.parent = folder
        return folder

    @query
    def total(self, counts: dict[int, int]) -> int:
        return sum(key * count for key, count in counts.items())

    @query
    def echo(
        self, text: str, at: datetime, price: Decimal, data: bytes
    ) -> tuple[str, datetime, Decimal, bytes]:
        return text, at, price, data

    @query
    def day(self, at: datetime) -> str:
        return str(at.date())

    @query
    def owners(self) -> list[dict[int | str, str]]:
        return [{7: "ada", "7": "bob"}, {7: "ada", "8": "bob"}]

    @query
    def odd_keys(
        self,
    ) -> tuple[dict[Order, float], dict[tuple[int, bytes], None], dict[bytes, int]]:
        return {Order("a"): float("inf")}, {(1, b"a"): None}, {b"a": 1}


@pytest.fixture
def served(tmp_path, capsys, monkeypatch):
    async def command(*arguments):
        status = await asyncio.to_thread(main, arguments)
        output = capsys.readouterr()
        return status, output.out, output.err

    @asynccontextmanager
    async def start(state):
        with Ports() as ports:
            options = {"members": {"a": ports.take()}, "directory": tmp_path / "a"}
            if state is None:
                member = Store("a", **options)
            else:
                member = Participant(cluster="shop", member="a", state=state, **options)
            address = ports.take()
            async with member:
                participant = member if state is not None else member.participant
                async with Admin(participant, address=address):
                    await participant.wait_for_master()
                    monkeypatch.setenv("CLUSTERCONSENSUS_ADDRESS", address)
                    yield command

    return start


@pytest.mark.essential
def test_read_prints_both_of_two_keys_that_look_alike(served):
    async def scenario():
        async with served(Shop()) as command:
            _, output, _ = await command("read", "owners")
            assert json.loads(output) == [{"7": "ada", "'7'": "bob"}, {"7": "ada", "8": "bob"}]

    run(scenario())


@pytest.mark.essential
def test_call_and_read_need_only_names_and_json(served):
    async def scenario():
        async with served(Shop()) as command:
            assert await command("call", "place", "7", '{"item": "pear"}') == (0, "1\n", "")
            status, orders, _ = await command("read", "everything")
            assert (status, json.loads(orders)) == (0, {"7": {"item": "pear", "count": 1}})
            changed = orders.replace("7", "8")
            assert await command("call", "put_back", changed, '{"8": 1}') == (0, "null\n", "")
            assert json.loads((await command("read", "everything"))[1]).keys() == {"7", "8"}
            assert await command("read", "total", '{"2": 3}') == (0, "6\n", "")

    run(scenario())


@pytest.mark.essential
def test_datetime_from_the_command_keeps_its_offset(served):
    async def scenario():
        async with served(Shop()) as command:
            _, output, _ = await command("read", "day", "2027-01-05T01:00:00+02:00")
            assert json.loads(output) == "2027-01-05"

    run(scenario())


@pytest.mark.essential
def test_call_whose_response_is_lost_takes_effect_once(served, monkeypatch):
    async def lossy(self, address, endpoint, *arguments, **options):
        nonlocal losses
        answer = await post(self, address, endpoint, *arguments, **options)
        if endpoint == "submit" and losses:
            losses -= 1
            raise ResponseLostError("reset")
        return answer

    async def scenario():
        nonlocal losses
        async with served(Shop()) as command:
            assert await command("call", "count") == (0, "1\n", "")
            losses = -1
            status, _, error = await command("call", "count", "--timeout", "1s")
            assert (status, "may still be applied" in error) == (5, True)
            losses = 0
            assert await command("call", "count") == (0, "3\n", "")

    losses = 1
    post = HttpSender.post
    monkeypatch.setattr(HttpSender, "post", lossy)
    run(scenario())


@pytest.mark.slow
def test_results_are_json_that_cannot_control_a_terminal(served):
    async def scenario():
        async with served(Shop()) as command:
            text = "é \x1b\x9b\u202e\U000e0001"
            sent = [text, "2027-01-04T12:00:00Z", '"19.90"', "YQ"]
            assert (await command("read", "echo", *sent))[0] == 4
            _, output, error = await command("read", "echo", *sent[:3], "AQ==")
            assert not error
            assert output.removesuffix("\n").isprintable()
            assert json.loads(output) == [text, sent[1], "19.90", "AQ=="]
            assert json.loads((await command("read", "odd_keys"))[1]) == [
                {'{"item": "a", "count": 1}': float("inf")},
                {'[1, "YQ=="]': None},
                {"YQ==": 1},
            ]

    run(scenario())


@pytest.mark.slow
def test_failures_name_their_cause(served):
    async def scenario():
        async with served(Shop()) as command:
            await command("call", "place", "7", '{"item": "pear"}')
            for line, expected in (
                (["call", "place", "7", '{"item": "a"}'], "Refusal: that order exists\\x1b"),
                (["call", "place", "8", "item:pear"], "quote JSON for the shell"),
                (["call", "place"], "missing a required argument"),
                (["call", "put_back", '{"x": {"item": "a"}}'], "Expected `int`"),
                (["call", "fail"], "raised KeyError: 'apple'"),
                (["call", "fail"], "an atomic class has undone the call"),
                (["call", "sell"], "no method 'sell'"),
                (["call", "_private"], "no method"),
                (["read", "count"], "is not a query"),
                (["read", "total", "many"], "quote JSON for the shell"),
                (["read", "order", "9"], "query raised KeyError: 9"),
                (["read", "cycle"], "a long chain of records, return their keys"),
            ):
                status, output, error = await command(*line)
                assert (status, output, expected in error) == (4, "", True), error
                assert "unreachable" not in error
            assert "quote" not in (await command("call", "sell", "1"))[2]

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("state", [Book, lambda: None], ids=["custom", "store"])
def test_state_that_is_no_machine_refuses_both_commands(served, state):
    async def scenario():
        async with served(state()) as command:
            for name in ("call", "read"):
                status, _, error = await command(name, "apples", "2")
                assert (status, "is not a Machine" in error) == (4, True), error

    run(scenario())


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("pear", "pear"),
        ("two words", "two words"),
        ("", ""),
        ("007", "007"),
        ("user:17", "user:17"),
        ("https://example.org/?a=1", "https://example.org/?a=1"),
        ('"7"', "7"),
        ("-5", -5),
        ('\ufeff{"a": 1}', {"a": 1}),
        ("19.90", 19.9),
        (" [1, null]\r\n", [1, None]),
    ],
)
def test_argument_is_json_or_else_a_string(text, value):
    assert parse_arguments([text]) == [value]


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("{item:pear}", "quote JSON for the shell"),
        ("{'item': 'pear'}", "quote JSON for the shell"),
        ("\u201cpear\u201d", "quote JSON for the shell"),
        ("None", "write null, or '\"None\"'"),
        ("count=2", "arguments are positional"),
        ("0.1234567890123456789", "for a Decimal"),
        ("1e99999999999999999999999", "cannot hold"),
        (str(2**64), "failed to encode"),
        ("\udcff", "failed to encode"),
        pytest.param("[" * 200_000, "argument 1", id="deep"),
    ],
)
def test_doubtful_argument_is_refused_before_connecting(capsys, text, remedy):
    assert main(["call", "place", text]) == 2
    assert remedy in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_argument_from_standard_input_is_read_as_it_was_saved(monkeypatch, encoding):
    def give(text):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode(encoding))))

    give('{"item": "é"}\r\n')
    assert parse_arguments(["1", "-"]) == [1, {"item": "é"}]
    give("pear")
    with pytest.raises(SettingsError, match="not JSON"):
        parse_arguments(["-"])
    with pytest.raises(SettingsError, match="only one"):
        parse_arguments(["-", "-"])
    give('"too long"')
    monkeypatch.setattr(json_arguments, "MAX_INPUT_BYTES", 4)
    with pytest.raises(SettingsError, match="limit"):
        parse_arguments(["-"])


def test_random_arguments_give_a_value_or_a_settings_error():
    rng = random.Random(1)
    parts = [*"{}[]\",:=.-e019 \\'", "null", "True", "NaN", "\udcff", "\0", "é"]
    parsed_count = 0
    for _ in range(3000):
        text = "".join(rng.choices(parts, k=rng.randrange(2, 8)))
        with suppress(SettingsError):
            [value] = parse_arguments([text])
            assert value == text or repr(value) == repr(json.loads(text))
            parsed_count += 1
    assert 0 < parsed_count < 3000
