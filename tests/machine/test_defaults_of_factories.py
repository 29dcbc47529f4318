"""A member notices that the factory of an omitted field uses another default than its master's."""

from itertools import permutations, product

import pytest

from clusterconsensus import ReplayError
from clusterconsensus.runtime.versions.replay.defaults import ClassDefaults
from clusterconsensus.runtime.versions.replay.master_defaults import MasterDefaults
from tests.machine.shops import order, record, shop

KINDS = [
    (outer, inner)
    for outer, inner in product(["dataclass", "struct", "model"], repeat=2)
    if (outer, inner) != ("model", "struct")  # pydantic has no schema for a Struct
]
FIELDS = {
    "nested": "payer: Payer = made(Payer)",
    "two deep": "payer: Account = made(Account)",
    "in a list": "payer: list[Payer] = made(lambda: [Payer()])",
    "only its value": "payer: str = made(lambda: Payer().currency)",
}


def checkers(kind, inner_kind, field, arguments, *, is_declared, is_annotated=True):
    """Return the checks of two versions of a class, between which ``Payer``'s default changes."""
    source = record(inner_kind, "Payer", "currency: str = <'EUR'¦'USD'>")
    source += record(kind, "Account", "payer: Payer = made(Payer)") + order(kind, FIELDS[field])
    more = f"""
    {"payers: list[Payer] = []" * is_annotated}

    def build(self, name: str) -> None:
        self.orders.append(Order({arguments}))
"""
    machines = {n: shop(source, n, is_declared=is_declared, more=more)() for n in (1, 2)}
    return [
        MasterDefaults(ClassDefaults(machine), number if is_declared else 1, ["build"])
        for number, machine in machines.items()
    ]


@pytest.mark.parametrize("is_annotated", [True, False], ids=["annotated", "not annotated"])
@pytest.mark.parametrize("is_declared", [True, False], ids=["declared", "undeclared"])
@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize(("kind", "inner_kind"), KINDS)
def test_call_is_refused_if_a_factory_uses_another_default(
    kind, inner_kind, field, is_declared, is_annotated
):
    both = checkers(
        kind, inner_kind, field, "name=name", is_declared=is_declared, is_annotated=is_annotated
    )
    for master, member in permutations(both):
        master.check("build", master.describe(["build"]))
        with pytest.raises(ReplayError, match="has changed"):
            member.check("build", master.describe(["build"]))


def test_call_is_applied_if_it_passes_the_field_with_the_factory():
    arguments = "name=name, payer=Payer(currency='EUR')"
    both = checkers("struct", "struct", "nested", arguments, is_declared=True)
    for master, member in permutations(both):
        item = master.describe(["build"])
        assert item
        member.check("build", item)
