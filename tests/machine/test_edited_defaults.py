"""Which edits of a class count as a change of a default, and which do not (V12)."""

import pytest

from clusterconsensus.runtime.versions.replay.defaults import ClassDefaults
from tests.machine.shops import order, record, shop

PAYERS = record("dataclass", "Payer", "id: int = 0") + "@dataclass\nclass Company(Payer): pass\n"
TAGS = "class Tags(list):\n    def __init__(self): self.append(<'a'¦'b'>)\n"
ROUNDING = """
class Rounding:
    def __init__(self, digits): self.digits = digits
"""


def versions(source):
    """Return the defaults of two versions of a shop."""
    return [ClassDefaults(shop(source, number)()) for number in (1, 2)]


def changed_keys(source):
    old, new = versions(source)
    changed, _ = new.differences_from(old.usage.table)
    return {key for _, key in changed}


CHANGES = {
    "factory of a subclass": (PAYERS, "extra: Payer = made(<Payer¦Company>)"),
    "factory that is no record": (TAGS, "extra: Tags = made(Tags)"),
    "empty container": ("", "extra: Any = made(<list¦dict>)"),
    "value without an encoding": (ROUNDING, "extra: Any = Rounding(<1¦2>)"),
    "function as a value": ("", "extra: Any = lambda: <1¦2>"),
}
NO_CHANGES = {
    "constant becomes a factory": "extra: int = <1¦made(lambda: 1)>",
    "empty container becomes a literal": "extra: list[int] = made(<list¦lambda: []>)",
    "required field gets a default": "extra: int<¦ = 1>",
    "marker becomes a value": "extra: int | msgspec.UnsetType = <msgspec.UNSET¦1>",
}


@pytest.mark.parametrize("kind", ["dataclass", "struct"])
@pytest.mark.parametrize("edit", CHANGES)
def test_edit_is_a_change(kind, edit):
    helpers, field = CHANGES[edit]
    assert changed_keys(helpers + order(kind, field)) == {"extra"}


@pytest.mark.parametrize("kind", ["dataclass", "struct"])
@pytest.mark.parametrize("edit", NO_CHANGES)
def test_edit_is_no_change(kind, edit):
    assert changed_keys(order(kind, NO_CHANGES[edit])) == set()


def test_edit_of_the_special_method_new_is_not_noticed():
    stamp = "class Stamp(str):\n    def __new__(cls): return str.__new__(cls, <'a'¦'b'>)\n"
    assert changed_keys(stamp + order("struct", "extra: str = made(Stamp)")) == set()


def test_edit_of_the_factory_of_a_model_is_a_change():
    field = "extra: int = made(lambda: setting(<1¦2>))"
    assert changed_keys(order("model", field)) == {"extra"}


def test_snapshot_is_compared_if_the_previous_program_is_unknown():
    old, new = versions(order("struct", "currency: str = <'EUR'¦'USD'>", "<pass¦vat: int = 21>"))
    new.usage.saved = old.usage.table
    changed, added = new.differences(previous=None)
    assert ([key for _, key in changed], [key for _, key in added]) == (["currency"], ["vat"])
