"""A client's query cannot change a machine of any size, and its cost follows what it reads."""

import dataclasses
import json
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from functools import cached_property

import msgspec
import pytest
from pydantic import BaseModel

from clusterconsensus import InvalidChangeError, Machine
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.machine.protection import read_only, shallow_copy

LARGE = 2_500


def run_read_only(machine, name, function, budgets=None):
    return read_only.run_read_only(machine, name, function, {} if budgets is None else budgets)


@dataclass
class Room:
    topic: str = ""
    lines: list[str] = field(default_factory=list)

    @property
    def last(self):
        return self.lines[-1]

    @cached_property
    def length(self):
        return len(self.lines)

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


def chat(size):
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


CHANGES = [
    assign,
    extend,
    twice,
    then_fail,
    lambda chat: setattr(chat, "total", 1),
    lambda chat: setattr(chat.room("1"), "topic", "x"),
    lambda chat: setattr(chat.room("busy"), "topic", "x"),
    lambda chat: setattr(chat.room("1"), "undeclared", "x"),
    lambda chat: chat.room("busy").length,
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
    lambda chat: chat.seen[-1],
    lambda chat: chat.recent.move_to_end(1),
    lambda chat: chat.queue.rotate(),
    lambda chat: chat.tags.pop(),
    lambda chat: chat.page.lines.pop(),
]

LOOKUPS = [
    lambda chat: (chat.total, chat.LIMIT, len(chat.rooms), bool(chat.queue), 1 in chat.tags),
    lambda chat: (chat.room("1"), chat.rooms.get("2"), chat.rooms.get("none", 5), chat.seen[1]),
    lambda chat: dataclasses.asdict(chat.rooms["1"]),
    lambda chat: (chat.rooms["busy"].last, chat.rooms["busy"].lines[-2:], chat.queue[0]),
    lambda chat: (isinstance(chat.rooms, dict), isinstance(chat.rooms["busy"], Room)),
]

READS = [
    *LOOKUPS,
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
]


@pytest.mark.parametrize("size", [3, LARGE])
@pytest.mark.parametrize("change", CHANGES)
def test_change_is_undone_and_refused(change, size):
    machine = chat(size)
    with pytest.raises(InvalidChangeError, match="the query peek tried to change Chat"):
        run_read_only(machine, "peek", change)
    assert encode_canonical(vars(machine)) == encode_canonical(vars(chat(size)))
    assert all(vars(room).keys() == {"topic", "lines"} for room in machine.rooms.values())


@pytest.mark.parametrize("size", [3, LARGE])
@pytest.mark.parametrize("read", READS)
def test_read_has_the_result_of_a_direct_call(read, size):
    machine, decode = chat(size), msgspec.msgpack.decode
    found, expected = run_read_only(machine, "peek", read), encode_canonical(read(machine))
    assert repr(decode(found)) == repr(decode(expected))


@pytest.mark.parametrize("read", [*LOOKUPS, lambda chat: chat.rooms["none"]])
def test_lookup_copies_no_large_object(read, monkeypatch):
    copied, original = [], shallow_copy.ShallowCopy._add_group

    def counted(self, group):
        copied.append(shallow_copy._cost(group) if group else 0)
        original(self, group)

    monkeypatch.setattr(shallow_copy.ShallowCopy, "_add_group", counted)
    try:
        run_read_only(chat(LARGE), "peek", read)
    except KeyError:
        assert read not in LOOKUPS
    assert 0 < sum(copied) < read_only.SMALL_COST


def total_lines(chat):
    return sum(len(room.lines) for room in chat.rooms.values())


def test_scans_of_a_query_that_has_passed_are_checked_only_within_the_budget(monkeypatch):
    def record(value, limit, **options):
        limits.append(limit)
        return shallow_copy.ShallowCopy(value, limit, **options)

    machine, budgets, limits = chat(LARGE), {}, []
    monkeypatch.setattr(read_only, "ShallowCopy", record)
    expected = run_read_only(machine, "peek", total_lines, budgets)
    assert max(limits) > shallow_copy.MAX_COST
    for largest in (shallow_copy.MAX_COST, read_only.SMALL_COST):
        limits.clear()
        assert run_read_only(machine, "peek", total_lines, budgets) == expected
        assert max(limits) == largest
        budgets["peek"].spend(1000)


@pytest.mark.parametrize("change", [assign, extend, lambda chat: chat.tags.pop()])
def test_change_outside_a_scan_is_refused_without_a_budget_and_ends_the_trust(change):
    machine, budgets = chat(LARGE), {}
    run_read_only(machine, "peek", total_lines, budgets)
    budgets["peek"].spend(1000)
    with pytest.raises(InvalidChangeError):
        run_read_only(machine, "peek", change, budgets)
    run_read_only(machine, "peek", total_lines, budgets)
    with pytest.raises(InvalidChangeError):
        run_read_only(machine, "peek", twice, budgets)
    assert encode_canonical(vars(machine)) == encode_canonical(vars(chat(LARGE)))


@dataclass(eq=False)
class Link:
    following: "Link | None" = None


def test_check_of_a_reference_cycle_ends(monkeypatch):
    machine, links = chat(LARGE), [Link()]
    for _ in range(40):
        links.append(Link(links[-1]))
    links[0].following = links[-1]
    machine.rooms["1"].lines.append(links[-1])
    copied, original = [], shallow_copy._Field.__init__

    def counted(self, records, name):
        copied.extend(each for each in records if type(each) is Link)
        assert len(copied) < 10 * len(links)
        original(self, records, name)

    monkeypatch.setattr(shallow_copy._Field, "__init__", counted)
    with pytest.raises(InvalidChangeError):
        run_read_only(machine, "peek", lambda chat: setattr(links[1], "following", [*chat.rooms]))
    assert links[1].following is links[0]
