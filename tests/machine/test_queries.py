"""A client's query is checked like a member's read, and costs the same."""

import dataclasses
import json
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel

from clusterconsensus import InvalidChangeError, Machine, Participant, QueryError, Refusal, query
from clusterconsensus.client import Client
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.machine.methods.queries import bind_query
from clusterconsensus.machine.protection import ownership
from clusterconsensus.machine.protection.time_budget import TimeBudget
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY, run
from tests.support.patience import PATIENCE


@dataclass
class Room:
    topic: str = ""
    lines: list[str] = field(default_factory=list)

    @property
    def last(self):
        return self.lines[-1]

    def say(self, line):
        self.lines.append(line)


class Page(BaseModel):
    lines: list[str]


class Chat(Machine):
    LIMIT = 3
    total: int = 0
    rooms: dict[str, Room] = {}  # noqa: RUF012
    seen: defaultdict[int, int] = defaultdict(int)  # noqa: RUF012
    recent: OrderedDict[int, int] = OrderedDict()  # noqa: RUF012
    queue: deque[int] = deque()  # noqa: RUF012
    tags: set[int] = set()  # noqa: RUF012
    page: Page = Page(lines=[])

    def room(self, name):
        return self.rooms[name]

    @query
    def changing(self, number: int | None):
        return None if number is None else CHANGES[number](self)

    @query
    def reading(self, number: int):
        return READS[number](self)

    @query
    def lines(self) -> int:
        return sum(len(self.rooms[name].lines) for name in self.rooms)


def chat(size=3):
    made, numbers = Chat(), range(size)
    made.rooms = {str(each): Room("t", ["hello"]) for each in numbers}
    made.rooms["busy"] = Room("busy", [*map(str, numbers)])
    made.seen.update(dict.fromkeys(numbers, 1))
    made.recent.update(dict.fromkeys(numbers, 1))
    made.recent.move_to_end(0)
    made.queue.extend(numbers)
    made.tags.update(numbers)
    made.page.lines.extend(map(str, numbers))
    return made


def twice(chat):
    chat.rooms["1"].say("first")
    for room in chat.rooms.values():
        room.lines.clear()


def then_fail(chat):
    chat.rooms["1"].say("x")
    raise KeyError


def assign(chat):
    chat.rooms["new"] = Room()


def extend(chat):
    chat.rooms["busy"].lines += ["x"]


def matched(chat):
    match chat.page.lines, chat.queue, chat.rooms:
        case [first, *_], [*_, last], {"1": Room(topic=topic)}:
            return first, last, topic


ALWAYS_REFUSED = [lambda chat: setattr(chat, "total", 1), lambda chat: chat.seen[-1]]
CHANGES = [
    *ALWAYS_REFUSED,
    assign,
    extend,
    twice,
    then_fail,
    lambda chat: setattr(chat.room("1"), "topic", "x"),
    lambda chat: setattr(chat.room("busy"), "topic", "x"),
    lambda chat: chat.rooms.setdefault("new", Room()),
    lambda chat: chat.rooms.get("1").lines.append("x"),
    lambda chat: chat.rooms["busy"].say("x"),
    lambda chat: chat.rooms["busy"].lines.sort(reverse=True),
    lambda chat: next(iter(chat.rooms.values())).say("x"),
    lambda chat: chat.rooms.copy()["1"].say("x"),
    lambda chat: dict(chat.rooms)["1"].say("x"),
    lambda chat: vars(chat)["rooms"].pop("1"),
    lambda chat: vars(chat.rooms["busy"]).update(topic="x"),
    lambda chat: list.append(chat.rooms["busy"].lines, "x"),
    lambda chat: chat.recent.move_to_end(1),
    lambda chat: chat.queue.rotate(),
    lambda chat: chat.tags.pop(),
    lambda chat: chat.page.lines.pop(),
]

READS = [
    lambda chat: (chat.total, chat.LIMIT, len(chat.rooms), bool(chat.queue), 1 in chat.tags),
    lambda chat: (chat.room("1"), chat.rooms.get("2"), chat.rooms.get("none", 5), chat.seen[1]),
    lambda chat: dataclasses.asdict(chat.rooms["1"]),
    lambda chat: (chat.rooms["busy"].last, chat.rooms["busy"].lines[-2:], chat.queue[0]),
    lambda chat: (isinstance(chat.rooms, dict), isinstance(chat.rooms["busy"], Room)),
    matched,
    lambda chat: json.dumps({"lines": chat.page.lines}, default=str),
    lambda chat: json.dumps(chat.rooms, default=lambda room: room.__dict__),
    lambda chat: (chat.rooms, chat.recent, chat.queue, chat.tags, chat.page, chat.room("busy")),
    lambda chat: Room("copy", chat.page.lines),
    lambda chat: Page(lines=chat.page.lines),
    lambda chat: Page.model_construct(lines=chat.page.lines),
    lambda chat: chat.page.model_dump(),
    lambda chat: dataclasses.asdict(chat.rooms["busy"]),
    lambda chat: json.dumps(chat.seen),
    lambda chat: sum(len(room.lines) for room in chat.rooms.values()),
    lambda chat: (sorted(chat.tags & {1, 2}), ["x", *reversed(chat.page.lines)], max(chat.seen)),
    lambda chat: (chat.page.lines == chat.rooms["busy"].lines, chat.tags != set()),
    lambda chat: (f"{chat.queue}", repr(chat.page), chat.page.lines + ["x"]),  # noqa: RUF005
    lambda chat: (chat.rooms["1"] is chat.rooms["1"], chat.rooms is chat.rooms),
    lambda chat: type(chat.rooms).__name__,
]


@pytest.fixture
def ask():
    """Return a function that runs a client's query on its attribute ``machine``."""

    def ask(name, *args):
        return owner.run_query(bind_query(ask.machine, [name, list(args), {}]))

    ask.machine = chat()
    owner = ownership.Ownership(ask.machine)
    yield ask
    owner.release()


@pytest.fixture
def checks(monkeypatch):
    """Return the list of checks, for which no time budget is left."""

    def copy(machine, **options):
        made.append(machine)
        return original(machine, **options)

    def exhausted():
        budget = TimeBudget()
        budget.available_at, budget.spend = float("inf"), lambda seconds: None
        return budget

    made, original = [], ownership.ShallowCopy
    monkeypatch.setattr(ownership, "ShallowCopy", copy)
    monkeypatch.setattr("clusterconsensus.machine.protection.write_access.TimeBudget", exhausted)
    return made


def is_unchanged(machine):
    return encode_canonical(vars(machine)) == encode_canonical(vars(chat()))


@pytest.mark.parametrize("number", range(len(CHANGES)))
def test_change_is_undone_and_refused_at_every_call_once_it_was_found(checks, ask, number):
    for _ in range(2):
        with pytest.raises(InvalidChangeError, match="Chat"):
            ask("changing", number)
        assert is_unchanged(ask.machine)


@pytest.mark.parametrize("number", range(len(ALWAYS_REFUSED)))
def test_assignment_and_missing_key_are_refused_without_a_check(checks, ask, number):
    ask("changing", None)
    with pytest.raises(InvalidChangeError, match="Chat"):
        ask("changing", number)
    assert len(checks) == 1
    assert is_unchanged(ask.machine)


def test_one_missing_key_does_not_get_later_calls_checked(checks, ask):
    with pytest.raises(InvalidChangeError, match=r"missing key of Chat\.seen"):
        ask("changing", 1)
    assert [ask("changing", None) for _ in range(3)] == [None] * 3
    assert len(checks) == 1


@pytest.mark.parametrize("number", range(len(READS)))
def test_read_has_the_result_of_a_direct_call(ask, number):
    assert encode_canonical(ask("reading", number)) == encode_canonical(READS[number](chat()))


def test_each_query_is_checked_once_whatever_other_queries_have_done(checks, tmp_path):
    async def main(address):
        options = {"member": "a", "members": {"a": address}, "settings": STEADY}
        options |= {"state": chat(), "directory": tmp_path, "transport": HttpTransport(address)}
        async with (
            Participant(cluster="chat", **options) as member,
            Client(address, "chat", timeout=PATIENCE) as client,
        ):
            with pytest.raises(InvalidChangeError, match="tried to change"):
                await client.read(Chat.changing, CHANGES.index(assign))
            with pytest.raises(InvalidChangeError, match="invalid query"):
                await client.read(["lines", ["surplus"], {}])
            checks.clear()
            for read in (client.read, member.read) * 2:
                assert await read(Chat.lines) == 6
            assert len(checks) == 1

    with Ports() as ports:
        run(main(ports.take()))


class NoSuchFile(Refusal):
    pass


class Files(Machine):
    @query
    def size(self, is_expected: bool) -> int:
        raise (NoSuchFile if is_expected else ValueError)("caf\udce9.txt")


def test_error_with_a_lone_surrogate_reaches_the_client(tmp_path):
    async def main(address):
        options = {"member": "a", "members": {"a": address}, "settings": STEADY}
        options |= {"state": Files(), "directory": tmp_path, "transport": HttpTransport(address)}
        async with (
            Participant(cluster="files", **options),
            Client(address, "files", timeout=PATIENCE) as client,
        ):
            for kind in (QueryError, NoSuchFile):
                with pytest.raises(kind, match=r"caf\\udce9\.txt"):
                    await client.read(Files.size, kind is NoSuchFile)

    with Ports() as ports:
        run(main(ports.take()))
