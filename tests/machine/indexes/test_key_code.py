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


HELPERS = """
import dataclasses, ipaddress, operator, zoneinfo
ZONE, NETWORK = zoneinfo.ZoneInfo("UTC"), ipaddress.ip_network("10.0.0.0/8")
RANKS = {"high": 1, "low": 2}

@dataclasses.dataclass
class Lot:
    cents: int = 33
    LIMIT = 55

    @property
    def price(self):
        return self.cents / 100

    @staticmethod
    def clean(text):
        return text.lower()

@dataclasses.dataclass(slots=True)
class Settings:
    step: int
    host: str
    DAYS = 66

    def __call__(self, lot):
        return lot.ends

settings = Settings(77, "alpha")
"""


@pytest.mark.parametrize(
    ("key", "old", "new", "is_edit"),
    [
        ('operator.attrgetter("part.price")', "100", "10", True),
        ('operator.methodcaller("clean", "A")', "lower", "upper", True),
        ("lambda lot: lot.clean(lot.name)", "lower", "upper", True),
        ("lambda lot: lot.cents > lot.LIMIT", "55", "56", True),
        ("lambda lot: lot.ends // Settings.DAYS", "66", "67", True),
        ("lambda lot: lot.ends // settings.step", "77", "78", True),
        ("lambda lot: lot.ends.astimezone(ZONE).date()", "UTC", "Asia/Tokyo", True),
        ("lambda lot: lot.address in NETWORK", "/8", "/9", True),
        ("settings", "ends", "begins", True),
        ("lambda lot: lot.ends // settings.step", "alpha", "beta", False),
        ("lambda lot: lot.cents", "33", "34", False),
        # A dict that was built from a set has another order in each process.
        ("lambda lot: RANKS[lot.rank]", '"high": 1, "low": 2', '"low": 2, "high": 1', False),
    ],
)
def test_checksum_covers_only_the_members_and_constants_that_a_key_uses(key, old, new, is_edit):
    source = f"{HELPERS}key = {key}"
    assert (checksum(source.replace(old, new)) != checksum(source)) == is_edit


@pytest.mark.parametrize(
    "key",
    [
        "lambda lot, step=7: lot.ends // step",
        "lambda lot, *, step=7: lot.ends // step",
        "functools.partial(lambda step, lot: lot.ends // step, 7)",
        "functools.partial(lambda lot, step: lot.ends // step, step=7)",
        "lambda lot: key(lot.parent) if lot.parent else 7",
    ],
)
def test_checksum_covers_defaults_bound_arguments_and_recursive_keys(key):
    source = f"import functools\nclass Lot: pass\nkey = {key}"
    assert checksum(source) == checksum(source) != checksum(source.replace("7", "8"))
