"""The checksum of a default's source changes with an edit, and with nothing else (V12)."""

import importlib
import sys
import tempfile
from operator import attrgetter
from pathlib import Path

import pytest

from clusterconsensus.runtime.versions.replay.declarations import Declarations
from tests.machine.shops import edition

PACKAGE = "declared_shop"
CURRENCY = "<'EUR'¦'USD'>"


def order(default, header=""):
    return f"{header}\nclass Order:\n    currency: str = {default}\n"


def forget_modules():
    for name in [each for each in sys.modules if each.startswith("declared_")]:
        del sys.modules[name]


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports one ``edition`` of an application, and returns its module."""

    def load(source, number=1, *, settings="", folder="application"):
        forget_modules()
        root = Path(tempfile.mkdtemp(dir=tmp_path), folder)
        (root / PACKAGE).mkdir(parents=True)
        files = {
            f"{PACKAGE}/__init__.py": "",
            f"{PACKAGE}/orders.py": source,
            f"{PACKAGE}/settings.py": settings,
            "declared_settings.py": settings,
        }
        for name, text in files.items():
            (root / name).write_text(edition(text, number), encoding="utf-8")
        monkeypatch.syspath_prepend(root)
        return importlib.import_module(f"{PACKAGE}.orders")

    yield load
    forget_modules()


def checksum(owner):
    return Declarations(PACKAGE).checksum(owner, "currency")


def is_edit(load, source, owner="Order", **options):
    first, second = (checksum(attrgetter(owner)(load(source, n, **options))) for n in (1, 2))
    assert first
    assert second
    return first != second


@pytest.mark.parametrize(
    "source",
    [
        order(CURRENCY),
        order("B", f"A = {CURRENCY}\nB = A"),
        order("A + B", f"A = ''\nB = {CURRENCY}"),
        order("A", f"if True:\n    A = {CURRENCY}"),
        order("pick(1)", f"def pick(n):\n    return pick(n - 1) if n else {CURRENCY}"),
        order("Money.NAME", f"class Money:\n    NAME = {CURRENCY}"),
        f"class Order:\n    OWN = {CURRENCY}\n    currency: str = OWN\n",
        f"class Base:\n    currency: str = {CURRENCY}\nclass Order(Base):\n    pass\n",
    ],
    ids=["literal", "chain", "sum", "branch", "recursion", "class", "own constant", "inherited"],
)
def test_edit_of_a_default_or_of_what_it_uses_counts(load, source):
    assert is_edit(load, source)


@pytest.mark.parametrize(
    "source",
    [
        order("'EUR'  # <old¦new>"),
        order("'EUR'") + "    colour: str = <'red'¦'blue'>\n",
        order("A", f"A = 'EUR'\nB = {CURRENCY}"),
        order("A", f"A = 'EUR'\nB = [A for A in ({CURRENCY},)]"),
        order("sep", "from os import sep, <name¦linesep>"),
    ],
    ids=["comment", "other field", "other constant", "local variable", "other import"],
)
def test_edit_of_other_code_does_not_count(load, source):
    assert not is_edit(load, source)


@pytest.mark.parametrize(
    ("source", "owner"),
    [
        (f"def price(item, tax=0, currency={CURRENCY}): ...", "price"),
        (f"def price(currency={CURRENCY}, /, tax=0): ...", "price"),
        (f"def price(*, item, currency={CURRENCY}): ...", "price"),
        (f"async def price(currency={CURRENCY}): ...", "price"),
        (f"class Till:\n    def price(self, currency={CURRENCY}): ...", "Till.price"),
        (f"class Till:\n    class Order:\n        currency = {CURRENCY}", "Till.Order"),
    ],
    ids=["positional", "positional only", "keyword only", "async", "method", "nested class"],
)
def test_edit_of_a_parameter_or_of_a_nested_definition_counts(load, source, owner):
    assert is_edit(load, source, owner)
    assert not is_edit(load, f"{edition(source, 1)}\nOTHER = {CURRENCY}", owner)


@pytest.mark.parametrize(
    "source",
    [
        order("NAME", "from .settings import NAME"),
        order("NAME", "from declared_settings import *"),
        order("OWN", "from declared_settings import NAME as OWN"),
        order("declared_settings.NAME", "import declared_settings"),
    ],
    ids=["relative", "star", "alias", "module"],
)
def test_edit_in_an_imported_module_counts(load, source):
    assert is_edit(load, source, settings=f"NAME = {CURRENCY}")
    assert not is_edit(load, source, settings=f"NAME = 'EUR'\nOTHER = {CURRENCY}")


@pytest.mark.parametrize(("module", "counts"), [(".settings", True), ("declared_settings", False)])
def test_only_the_own_package_counts_among_the_installed_ones(load, module, counts):
    source = order("NAME", f"from {module} import NAME")
    assert is_edit(load, source, settings=f"NAME = {CURRENCY}", folder="site-packages") == counts


def test_local_definition_has_no_checksum(load):
    source = "def make():\n    class Order:\n        currency = 'EUR'\n    return Order\n"
    assert checksum(load(source).make()) == 0


@pytest.mark.parametrize("source", [order("'EUR'"), "def Order(currency='EUR'): ..."])
def test_definition_has_no_checksum_once_its_module_was_imported_again(load, source):
    owner = load(source).Order
    assert checksum(owner)
    load(source)
    assert checksum(owner) == 0


@pytest.mark.parametrize("content", [None, "class Order(", "\0"], ids=["missing", "syntax", "null"])
def test_definition_has_no_checksum_if_its_file_is_unreadable(load, content):
    module = load(order("'EUR'"))
    if content is None:
        Path(module.__file__).unlink()
    else:
        Path(module.__file__).write_text(content, encoding="utf-8")
    assert checksum(module.Order) == 0
