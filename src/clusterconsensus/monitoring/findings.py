"""The form of a problem that ``health`` finds. Commands use it without the code of a member."""

from enum import IntEnum
from typing import Literal

import msgspec

Level = Literal["error", "warning"]


class Rank(IntEnum):
    """The position of a finding in a list that combines those of all members."""

    CAUSE = 0
    SYMPTOM = 1
    CONSEQUENCE = 2
    OTHER = 3


class Finding(msgspec.Struct, frozen=True):
    """A problem for an operator. An ``error`` needs action now, a ``warning`` soon."""

    level: Level
    text: str
    rank: Rank = Rank.OTHER
