"""The verdict of ``replay`` is that of the deploy."""

import re
from typing import NamedTuple

import pytest

from tests.cli.replay_oracle import Rollout
from tests.support.documents import examples

RECORDS = {
    "dataclass": ("from dataclasses import dataclass", r"@dataclass\nclass \1:"),
    "struct": ("from msgspec import Struct", r"class \1(Struct\2):"),
    "pydantic": ("from pydantic import BaseModel", r"class \1(BaseModel):"),
}
SHOP = """
import collections, uuid
from clusterconsensus import Machine

record %(Line)s:
    sku: str
    %(line)s

record %(Order)s%(tag)s:
    item: str
    lines: list[%(Line)s]
    %(order)s

class Shop(Machine, version=%(version)s, %(options)s):
    orders: dict[str, %(Order)s] = {}
    %(attribute)s

    def place(self, key: str)%(returns)s:
        order = self.orders[key] = %(Order)s(item="tea", lines=[%(Line)s(sku="t")])
        %(place)s
        return order

    def put(self, key: str, order: %(Order)s%(parameter)s) -> None:
        self.orders[key] = order
        %(put)s

    def get(self, key: str)%(returns)s:
        return self.orders[key]

    def %(cancel)s(self, key: str) -> None:
        del self.orders[key]

    def %(tidy)s(self) -> None:
        for order in self.orders.values():
            %(reset)s
"""
BASE = dict.fromkeys(["line", "order", "options", "attribute", "place", "parameter"], "") | {
    "Line": "Line", "Order": "Order", "version": "«1|2|3»", "returns": " -> Order",
    "tag": "", "cancel": "cancel", "tidy": "tidy", "reset": "pass", "put": "",
}  # fmt: skip
NEW = "self.context.version >= 2"
NOTE = "note: str = ''"
NOTED = [["put", "noted", {"item": "jam", "lines": [], "note": "gift"}], ["get", "noted"]]
RENAMED = {"Order": "«Order|Purchase»", "returns": " -> «Order|Purchase»"}
RETIRED = {"order": f"«{NOTE}|»", "options": "«|retired=['Order.note']»"}
CURRENCY = "«|currency: str = 'EUR'|currency: str = 'USD'»"
KEEP_EURO = "«||if self.context.version < 3: order.currency = 'EUR'»"


class Edit(NamedTuple):
    """The parts of ``SHOP``, as «first|second|third» release. ``replay`` tries the last one."""

    parts: dict
    finding: str = ""
    """Part of the output if the edit is careless."""
    origin: str = "stopped"
    once: list = ()
    """Calls that precede the usual ones, and that callers then stop making."""
    releases: int = 2


def usual_calls(label):
    return [
        ["place", f"web-{label}"],
        ["put", f"shop-{label}", {"item": "jam", "lines": [{"sku": "j"}]}],
        ["get", f"shop-{label}"],
        ["place", "brief"],
        ["cancel", "brief"],
    ]


EVERY_KIND = {
    "field-filled": Edit(
        {"order": f"«|{NOTE}»", "place": "«|order.note = key»"}, "orders['web-0'].note", "running"
    ),
    "field-behind-branch": Edit({"order": f"«|{NOTE}»", "place": f"«|if {NEW}: order.note = key»"}),
    "unsaved-behind-branch": Edit(
        {"place": f"«|if {NEW}: order.item = order.lines[0]»"}, "the next snapshot"
    ),
    "default-after-field": Edit({"order": CURRENCY, "place": KEEP_EURO}, releases=3),
    "renamed-with-field": Edit(
        RENAMED | {"Line": "«Line|Item»", "order": f"«|{NOTE}»", "line": "«|count: int = 1»"}
    ),
}
ONE_KIND = {
    "nested-field-filled": Edit(
        {"line": "«|count: int = 0»", "place": "«|order.lines[0].count = 1»"}, "lines[0].count"
    ),
    "attribute-filled": Edit(
        {
            "attribute": "«|recent: collections.deque[str] = collections.deque()»",
            "place": "«|self.recent.append(key)»",
        },
        "recent[0]",
        "backup",
    ),
    "random-default": Edit(
        {"order": "«|id: uuid.UUID = field(default_factory=uuid.uuid4)»"}, ".id"
    ),
    "attribute-behind-branch": Edit(
        {"attribute": "«|count: int = 0»", "place": f"«|self.count += {NEW}»"}, origin="backup"
    ),
    "class-variable": Edit(
        {"attribute": "«|seen = []»", "place": "«|self.seen.append(key)»"}, "the next snapshot"
    ),
    "random-behind-branch": Edit(
        {"place": f"«|if {NEW}: order.item = str(uuid.uuid4())»"}, "not deterministic", "running"
    ),
    "default-without-branch": Edit({"order": CURRENCY}, "'USD'", releases=3),
    "deleted-branch": Edit(
        {"place": f"«|if {NEW}: order.item = 'jam'|order.item = 'jam'»"}
        | {"options": "«||oldest_version=2»"},
        releases=3,
    ),
    "deleted-branch-undeclared": Edit(
        {"place": f"«|if {NEW}: order.item = 'jam'|order.item = 'jam'»"}, releases=3
    ),
    "annotation-before-field": Edit(
        {"returns": "«| -> Order| -> Order»", "order": f"«||{NOTE}»"}, releases=3
    ),
    "annotation-with-field": Edit(
        {"returns": "«| -> Order»", "order": f"«|{NOTE}»"}, "the result", "running"
    ),
    "required-parameter": Edit({"parameter": "«|, count: int»"}, "does not fit"),
    "renamed-method": Edit({"cancel": "«cancel|drop»"}, "does not fit"),
    "removed-method": Edit({"tidy": "«tidy|_tidy»"}, once=[["tidy"]]),
    "removed-field-after-reset": Edit(
        {"order": f"«{NOTE}|»", "reset": "«order.note = ''|pass»"}, once=[*NOTED, ["tidy"]]
    ),
    "retired-field-after-reset": Edit(
        RETIRED | {"reset": "«order.note = ''|pass»"}, once=[*NOTED, ["tidy"]]
    ),
    "retired-field-without-reset": Edit(RETIRED, "get('noted')", once=NOTED),
}
STRUCTS = {
    "renamed-tag": Edit(RENAMED | {"tag": ", tag=True"}, "the saved state"),
    "renamed-with-kept-tag": Edit(RENAMED | {"tag": ", tag=«True|'Order'»", "order": f"«|{NOTE}»"}),
}
CASES = [(name, kind) for name in EVERY_KIND for kind in RECORDS]
CASES += [(name, list(RECORDS)[index % 3]) for index, name in enumerate(ONE_KIND)]
CASES += [(name, "struct") for name in STRUCTS]
QUICK = ["renamed-method"]
FIELD = {
    "dataclass": "from dataclasses import field",
    "struct": "from msgspec import field",
    "pydantic": "from pydantic import Field as field",
}


def sources(edit, kind):
    imports, declaration = RECORDS[kind]
    text = re.sub(r"record ([^,:]+)(.*):", declaration, SHOP % (BASE | edit.parts))
    for release in range(edit.releases):
        chosen = re.sub("«(.*?)»", lambda found, n=release: found[1].split("|")[n], text)
        yield f"{imports}\n{FIELD[kind]}\n{chosen}"


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        pytest.param(*case, marks=pytest.mark.essential if case[0] in QUICK else pytest.mark.slow)
        for case in CASES
    ],
)
def test_edit_passes_only_if_its_deploy_is_harmless(tmp_path, monkeypatch, name, kind):
    edit = (EVERY_KIND | ONE_KIND | STRUCTS)[name]
    last = edit.releases - 1

    def traffic(label):
        return usual_calls(label) + [call for call in edit.once if call[0] == "get"]

    async def scenario(cluster):
        await cluster.call([*edit.once, *usual_calls("0")])
        for release in range(1, last):
            assert not await cluster.roll_out(release, traffic)
        await cluster.keep_data(last, edit.origin)
        if edit.once:
            await cluster.snapshot()
        harm.extend(await cluster.roll_out(last, traffic))

    harm = []
    cluster = Rollout(tmp_path, monkeypatch, sources(edit, kind))
    cluster.run(scenario)
    status, output = cluster.replay(last, edit.origin)
    assert status == (1 if harm else 0), (output, harm)
    assert bool(harm) == bool(edit.finding), harm
    assert edit.finding in output


EARLIER_EDITS = {
    "field-of-result": (
        {"order": f"«|{NOTE}|{NOTE}»", "line": "«||count: int = 0»"}
        | {"place": "«||order.lines[0].count = 1»"},
        ["place", "tea"],
    ),
    "parameter": (
        {"parameter": "«|, count: int = 1|, count: int = 1»", "put": "«||order.item = 'Jam'»"},
        ["put", "jam", {"item": "jam", "lines": []}],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EARLIER_EDITS)
def test_careless_edit_of_a_method_that_the_last_release_has_extended(tmp_path, monkeypatch, name):
    parts, call = EARLIER_EDITS[name]

    async def scenario(cluster):
        await cluster.call([call])
        assert not await cluster.roll_out(1, lambda _: [["tidy"]])
        await cluster.keep_data(2, "stopped")
        assert await cluster.roll_out(2, lambda _: [call])

    cluster = Rollout(tmp_path, monkeypatch, sources(Edit(parts, releases=3), "dataclass"))
    cluster.run(scenario)
    status, output = cluster.replay(2, "stopped")
    assert status == 1, output
    assert f"after {call[0]}(" in output


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["stopped", "backup"])
def test_each_version_of_the_manual_passes_and_deploys(tmp_path, monkeypatch, origin):
    blocks = list(examples("changing", "python").values())
    assert len(blocks) == 7

    def traffic(label):
        return [["place", label]]

    async def scenario(cluster):
        for release in range(1, 7):
            if release == 6:
                await cluster.call([["move_limit"]])
            if origin == "backup":
                await cluster.snapshot()
            await cluster.call(traffic("tea"))
            await cluster.keep_data(release, origin)
            assert not await cluster.roll_out(release, traffic)
        for process in cluster.processes.values():
            shop = await process.run(lambda member: member.read(lambda state: state))
            assert (len(shop.orders), shop.limit_cents) == (30, 10_000)

    # Each example omits the declarations that it has not changed.
    releases = ["\n".join(blocks[: index + 1]) for index in range(7)]
    cluster = Rollout(tmp_path, monkeypatch, releases)
    cluster.run(scenario)
    for release in range(1, 7):
        status, output = cluster.replay(release, origin)
        assert status == 0, output
        assert f"with version {release + 1} in force" in output


MOVED = """
from dataclasses import dataclass
from clusterconsensus import Machine

@dataclass
class Order:
    item: str

class %(name)s(Machine, version=%(version)s):
    orders: list[Order] = []

    def place(self, item: str) -> Order:
        self.orders.append(Order(item))
        return self.orders[-1]

Shop = %(name)s
"""


@pytest.mark.slow
def test_machine_can_be_renamed_and_moved_in_one_deploy(tmp_path, monkeypatch):
    async def scenario(cluster):
        await cluster.call([["place", "tea"]])
        await cluster.keep_data(1, "running")
        assert not await cluster.roll_out(1, lambda label: [["place", label]])
        shop = await cluster.processes["a"].run(lambda member: member.read(lambda state: state))
        assert (type(shop).__module__, type(shop).__name__) == ("store", "Store")
        assert len(shop.orders) == 5

    releases = [MOVED % {"name": "Shop", "version": 1}, MOVED % {"name": "Store", "version": 2}]
    cluster = Rollout(tmp_path, monkeypatch, releases, modules={1: "store"})
    cluster.run(scenario)
    status, output = cluster.replay(
        1, "running", "--state=store:Store", "--previous-state=shop:Shop"
    )
    assert status == 0, output
