"""A program for the source of a release, which prepares directories or runs a shop's member.

``prepare FILE`` saves a simulated disk and the shown values for each edit. ``serve`` evaluates the
expressions on its input, with any release.
"""

import json
import pickle
import sys
from functools import partial
from pathlib import Path

from clusterconsensus import Participant, Settings, sync
from tests.machine import shops as editable
from tests.machine.edits import editions
from tests.machine.shops import Shops, leaves, order, record
from tests.support.old_rule import IMPORT_EDIT

IMPORTS = editable.IMPORTS.replace(*IMPORT_EDIT)
shop = partial(editable.shop, imports=IMPORTS)

CURRENCY = "<pass¦currency: str = 'EUR'¦currency: str = 'USD'¦currency: str = 'GBP'>"
ORDER = order("dataclass", CURRENCY)


def added(declaration, second, third):
    return f"<pass¦{declaration.format(second)}¦{declaration.format(third)}>"


RETRY = record("model", "Retry", "tries: int = 1", "pause: int = 2")
DERIVES = "def __post_init__(self): self.label = str(getattr(self, 'size', 1))"
SHOUTS = "shout = field_validator('code', check_fields=False)(lambda code: code.upper())"
EDITS = {
    "plain": ORDER,
    "converted": order("struct", added("fee: float = {}", 0, 1)),
    "bounded": order("dataclass", added("last: deque = made(lambda: deque(maxlen={}))", 1, 2)),
    "factory": RETRY + order("model", added("retry: Retry = made(lambda: Retry(tries={}))", 3, 5)),
    "omitted": record("omitting", "Retry", "tries: int = <1¦1¦2>")
    + record("dataclass", "Plan", "retries: dict[str, list[Retry]]")
    + order("struct", added("plan: Plan = made(lambda: Plan(dict(a=[Retry()])))", "", "")),
    "hook": order("dataclass", "label: str = ''", added("size: int = {}", 1, 2), DERIVES),
    "validator": order("model", added("code: str = '{}'", "a", "b"), SHOUTS),
    "required": order("dataclass", added("size: int{}", " = 1", "")),
    "renamed": record("struct", "<Old¦Old¦New>", "name: str", CURRENCY) + "Order = <Old¦Old¦New>",
    "shared name": record("struct", "Payer", "currency: str = 'CHF'")
    + order("struct", "payer: Payer", CURRENCY),
    "nested": record("struct", "Payer", CURRENCY)
    + order("struct", "payer: Payer", "currency: str = 'CHF'"),
}
"""Version 2 adds a field, and version 3 changes its default."""
RETYPED = order("dataclass", added("size: {}", "str = 'large'", "int = 2"))
SELL = """
    def sell(self<¦, unit: str = 'kg'¦, unit: str = 'lb'¦, unit: str = 'oz'>) -> None:
        self.orders[0].name = <'kg'¦unit¦unit¦unit>
"""


def prepared(source, last):
    """Return a disk whose snapshot and log are of version 1, after kills up to a later one."""

    async def scenario(shops):
        await shops.place("a", payer={})
        await shops.on("a", Participant.snapshot)
        await shops.place("a", payer={})
        await shops.on("a", lambda member: member.submit(["sell", [], {}]))
        for number in range(2, last + 1):
            await shops.restart("a", shop(source, number, more=SELL))
            await shops.check("a")

    shops = Shops("a", shop(source, 1, more=SELL))
    shops.run(scenario)
    return shops.disks["a"].snapshot_image(), shops.shown


def prepare(path):
    disks = {(edit, last): prepared(EDITS[edit], last) for edit in EDITS for last in (2, 3)}
    disks["retyped", 2] = prepared(RETYPED, 2)
    Path(path).write_bytes(pickle.dumps(disks))


def serve(name, directory, members, number, edit=""):
    kind = editions(edit, imports=IMPORTS)[int(number) - 1] if edit else shop(ORDER, int(number))
    member = sync.Participant(
        cluster="shop",
        member=name,
        members=json.loads(members),
        state=kind(),
        directory=directory,
        settings=Settings(snapshot_replay_seconds=600, heartbeat_seconds=0.05),
    )
    with member:
        for line in sys.stdin:
            print(json.dumps(eval(line, {"member": member, "leaves": leaves})), flush=True)


if __name__ == "__main__":
    {"prepare": prepare, "serve": serve}[sys.argv[1]](*sys.argv[2:])
