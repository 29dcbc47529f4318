"""The number of a program, as a new interpreter computes it."""

import os
import sys

from tests.harness.commands import process_output
from tests.support.patience import PATIENCE

PROGRAM = """
import dataclasses, datetime, decimal, enum, pathlib, typing, uuid
import attrs, msgspec, pydantic
from tests.support.old_rule import Machine
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.runtime.versions.replay.program import program_of

class Size(enum.Enum):
    SMALL = 1

@dataclasses.dataclass
class Order:
    item: str
    size: Size = Size.SMALL
    price: decimal.Decimal = decimal.Decimal(1)
    tags: list[str] = dataclasses.field(default_factory=lambda: ["new"])
    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)

class Row(msgspec.Struct, tag=True, rename="camel"):
    created_on: datetime.date = msgspec.field(default_factory=datetime.date.today)

@attrs.define
class Note:
    lines: list[str] = attrs.Factory(list)

class User(pydantic.BaseModel):
    home: pathlib.Path = pathlib.Path("/")
    roles: set[str] = pydantic.Field(default_factory=set)

class Point(typing.NamedTuple):
    x: int = 0

class Shop(Machine, version=2):
    orders: dict[int, Order] = {}
    users: list[User] = []

    def add(self, order: Order, row: Row, note: Note, at: Point, count: int = 1) -> Order:
        self.orders[count] = order
        return order

print(program_of(Shop()), fingerprint(Shop()))
"""


def identity(source, program=PROGRAM):
    environment = os.environ | {"PYTHONPATH": str(source)}
    command = [sys.executable, "-c", program]
    return process_output(command, env=environment, timeout=PATIENCE)
