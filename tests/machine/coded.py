"""Two versions of a class that stores one value, from one text that marks their differences."""

import io
import sys
from types import ModuleType

SOURCE = """
import collections, dataclasses, enum, typing
import attrs, msgspec, pydantic
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from typing import Any, Literal, NamedTuple
from clusterconsensus import Machine

{types}

@dataclasses.dataclass
class Box:
    held: T

class Model(pydantic.BaseModel, arbitrary_types_allowed=True):
    held: T

class Shop(Machine):
    value: {annotation} = None

    def take(self, value: {parameter}) -> None:
        self.value = value
"""


def editions(types, annotation="T | None", parameter="T"):
    """Yield two classes, with the left and then the right side of each ``<old¦new>``."""
    for side in (0, 1):
        head, *rest = types.split("<")
        parts = (each.partition(">") for each in rest)
        text = head + "".join(both.split("¦")[side] + tail for both, _, tail in parts)
        module = sys.modules["coded_application"] = ModuleType("coded_application")
        exec(SOURCE.format(types=text, annotation=annotation, parameter=parameter), vars(module))
        yield module


def loaded(module, snapshot):
    shop = module.Shop()
    shop.install(io.BytesIO(snapshot))
    return shop
