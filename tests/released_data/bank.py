"""An atomic class and its records, for the formats and rules that begin with 0.17.0.

The archives hold logs of this class, so a change must be conditional on a later minor.
"""

import enum

import attrs
import pydantic

from clusterconsensus import Machine, Table, outbox


class Patch(pydantic.BaseModel, frozen=True):
    name: str | None = None
    city: str = "Oslo"


class StrictPatch(Patch, extra="forbid"):
    """Its JSON has the unset fields inside a duplicate key."""


RENAMING, MOVE = Patch(name="ada"), Patch(city="Rome")


def given(*patches):
    """Return the fields that are set in some models, in a fixed order."""
    return sorted((each.model_dump(exclude_unset=True) for each in patches), key=repr)


@attrs.define(slots=False)
class Receipt:
    owner: str
    cents: int
    notes: list[str] = attrs.Factory(list)


def bank_class(sizes="SMALL LARGE", speeds="SLOW FAST"):
    """Return the class. Only an attribute has the first enum, and only a method the second."""
    Size = enum.IntEnum("Size", sizes, module=__name__)  # noqa: N806
    Speed = enum.IntEnum("Speed", speeds, module=__name__)  # noqa: N806

    @attrs.define
    class Account:
        cents: int
        size: Size

    class Bank(Machine, atomic_since=1):
        accounts: Table[str, Account] = {}  # noqa: RUF012
        transfers: list[str] = []  # noqa: RUF012
        ids: list[str] = []  # noqa: RUF012
        patches: list[Patch] = []  # noqa: RUF012
        distinct: set[Patch] = set()  # noqa: RUF012
        fees: dict[str, int] = {}  # noqa: RUF012

        def open(self, owner: str, cents: int) -> Receipt:
            self.accounts[owner] = Account(cents, Size.LARGE if cents > 50 else Size.SMALL)
            self.ids.append(f"{self.context.uuid()}/{self.context.random.randrange(10**9)}")
            receipt = Receipt(owner, cents)
            receipt.draft = True  # a result has only the declared fields
            return receipt

        def transfer(self, source: str, target: str, speed: Speed) -> None:
            self.transfers.append(speed.name)
            self.accounts[source].cents -= 10
            self.accounts[target].cents += 10

        def edit(self, patch: Patch, others: frozenset[Patch]) -> None:
            self.patches.append(patch)
            self.distinct |= others

        def bill(self, owner: str) -> None:
            self.fees[owner] = 1

        @outbox("fees")
        def charged(self, owner: str, cents: int, is_disputed: bool) -> None:
            self.accounts[owner].cents -= cents
            if is_disputed:
                raise ValueError("the fee is disputed")

    return Bank


def bank_content(bank):
    return {
        "accounts": [[owner, each.cents, each.size.name] for owner, each in bank.accounts.items()],
        "transfers": list(bank.transfers),
        "ids": list(bank.ids),
        "patches": [given(each) for each in bank.patches],
        "distinct": given(*bank.distinct),
        "fees": dict(bank.fees),
    }
