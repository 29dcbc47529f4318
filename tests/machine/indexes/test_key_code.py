"""The checksum of a key function changes with its behaviour, and not with its layout."""

import pytest

from clusterconsensus.machine.indexes.key_code import checksum_of

SOURCE = """
import operator, re
RANKS = {"high": 1, "low": 2}
WORD = re.compile("a+")

class Lot:
    @property
    def price(self):
        return self.cents / 100

    def unused(self):
        return 1

def clean(text):
    return WORD.sub("", text[:5]).lower()

def make(factor):
    def key(lot):
        name, rank = clean(lot.name), RANKS[lot.rank]
        is_open = lot.state in {"new", "open"}
        return (name, rank, factor * lot.price, code(lot)) if is_open else None
    return key

code = operator.attrgetter("code")
key = make(2)
"""


def checksum(source, module="shop"):
    names = {"__name__": module}
    exec(source, names)
    return checksum_of(names["key"], [names["Lot"]])


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("lower", "casefold"),
        (":5", ":6"),
        ("a+", "b+"),
        ('"low": 2', '"low": 0'),
        ("/ 100", "// 100"),
        ("make(2)", "make(3)"),
        ('"open"', '"shut"'),
        ("(name, rank,", "(rank, name,"),
        ("if is_open", "if not is_open"),
        ('("code")', '("number")'),
    ],
)
def test_edit_of_a_key_or_of_what_it_uses_changes_the_checksum(old, new):
    assert checksum(SOURCE.replace(old, new)) != checksum(SOURCE)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("lot", "row"),
        ("clean", "cleaned"),
        ("return 1", "return 2"),
        ("(name, rank,", "(\nname,\nrank,\n"),
        (" if is_open else None", " \\\n if is_open \\\n else None"),
        ("key(lot):", 'key(lot: Lot):\n        """A docstring."""'),
    ],
)
def test_layout_names_and_unused_code_keep_the_checksum(old, new):
    assert checksum(SOURCE.replace(old, new), "__main__") == checksum(SOURCE)
