"""The states of the tests of ``history``, and code that computes something else."""

import json
import sys
import time
from dataclasses import dataclass

from clusterconsensus import DiskState, Machine, Refusal
from tests.support.old_rule import OPT_OUT


@dataclass
class Order:
    customer: str
    status: str = "open"


class Shop(Machine, **OPT_OUT):  # a test reads the history of a release
    orders: dict[int, Order] = {}  # noqa: RUF012
    notes: dict[str, str] = {}  # noqa: RUF012
    filler: list[int] = []  # noqa: RUF012

    def place(self, number: int, customer: str) -> int:
        if not customer:
            raise Refusal("no customer\x1b[2J")
        self.orders[number] = Order(customer)
        return self.context.token

    def cancel(self, number: int) -> None:
        self.orders[number].status = self._cancelled()

    def _cancelled(self):
        return "cancelled"

    def forget(self, prefix: str) -> None:
        self.orders = {k: v for k, v in self.orders.items() if not v.customer.startswith(prefix)}

    def note(self, key: str, words: list[str]) -> None:
        print(key, flush=True)
        print(key, file=sys.stderr)
        self.notes[key] = words.pop()

    def fill(self, count: int) -> None:
        self.filler += range(count)

    def unencodable(self):
        return object()


class SecondShop(Shop, version=2):
    def _cancelled(self):
        return "void" if self.context.version >= 2 else "cancelled"


class ThirdShop(SecondShop, version=3, oldest_version=2):
    pass


class OtherValues(Shop):
    def _cancelled(self):
        return "paid"


class OtherResults(Shop):
    def place(self, number: int, customer: str) -> int:
        return super().place(number, customer) + 1


class OtherFiller(Shop):
    def fill(self, count: int) -> None:
        super().fill(count)
        self.filler[len(self.filler) // 3] = -1


class WithoutForget(Shop):
    forget = None


class Slow(Shop):
    def scan(self) -> None:
        time.sleep(0.02)


class Refactored(Shop):
    def _cancelled(self):
        return "CANCELLED".lower()


class LargeShop(Shop):
    def __init__(self):
        super().__init__()
        self.filler = list(range(400_000))


class Guests(Machine, version=2, **OPT_OUT):
    count: int = 0


class Notebook(Machine, version=2, **OPT_OUT):
    notes: dict[str, str] = {}  # noqa: RUF012


class TextCodec:
    def encode_change(self, change):
        return change.encode()

    def decode_change(self, data):
        return bytes(data).decode()

    encode_result = encode_change
    decode_result = decode_change


class Words:
    codec = TextCodec()

    def __init__(self):
        self.text = ""

    def apply(self, change, context):
        self.text += change
        return self.text

    def snapshot(self):
        return self.text.encode()

    def install(self, snapshot):
        self.text = snapshot.read().decode()


class Names:
    """Its ``install`` fails for the snapshot of an empty state."""

    def __init__(self):
        self.names = []

    def apply(self, change, context):
        self.names.append(change)
        return len(self.names)

    def snapshot(self):
        return json.dumps(self.names).encode() if self.names else b""

    def install(self, snapshot):
        self.names = json.loads(snapshot.read())


FAULTY = set()
"""The ids of the machines whose host computes a wrong value."""


class Fragile(Shop):
    def _cancelled(self):
        return "paid" if id(self) in FAULTY else "cancelled"


class Tally(DiskState):
    def open(self, directory):
        self.path = directory / "total"
        if not self.path.exists():
            self.path.write_text("0")

    def apply(self, change, context):
        total = int(self.path.read_text()) + change
        self.path.write_text(str(total))
        return total

    def snapshot(self):
        return self.path.read_bytes()

    state_digest = snapshot

    def install(self, snapshot):
        self.path.write_bytes(snapshot.read())
