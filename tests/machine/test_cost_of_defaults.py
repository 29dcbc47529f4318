"""The checks of defaults (V12) stay cheap for a class with many methods, or with much code."""

from itertools import combinations
from unittest.mock import Mock

from clusterconsensus.runtime.versions.replay import defaults, omissions
from clusterconsensus.runtime.versions.replay.defaults import ClassDefaults
from clusterconsensus.runtime.versions.replay.master_defaults import MasterDefaults
from tests.machine.shops import order, record, shop

METHODS = [f"build_{number}" for number in range(6)]
MIXES = list(combinations(METHODS, 3))


def checker(number):
    """Return the checker of a class in which each method builds a record of its own."""
    source = order("dataclass")
    more = "\n"
    for name in METHODS:
        fields = "colour: str = <'red'¦'blue'>", "size: int = made(lambda: abs(1))"
        source += record("dataclass", name.title(), *fields)
        more += f"    def {name}(self) -> None:\n        {name.title()}('red')\n"
    return MasterDefaults(ClassDefaults(shop(source, number, more=more)()), number, METHODS)


def counted(monkeypatch, name):
    function = Mock(wraps=getattr(defaults, name))
    monkeypatch.setattr(defaults, name, function)
    return function


def check_every_mix(master, follower):
    for methods in MIXES:
        item = master.describe(methods)
        assert item
        for name in methods:
            follower.check(name, item)


def test_member_with_the_class_of_its_master_compares_no_single_defaults(monkeypatch):
    master, follower = checker(1), checker(1)
    comparisons = counted(monkeypatch, "differences")
    check_every_mix(master, follower)
    assert comparisons.call_count == 0


def test_master_examines_the_records_of_each_method_once(monkeypatch):
    master = checker(1)
    examinations = counted(monkeypatch, "record_types_in")
    for methods in MIXES:
        master.describe(methods)
    assert examinations.call_count == len(METHODS)


def test_deploy_compares_each_group_once_and_searches_each_function_once(monkeypatch):
    master, follower = checker(1), checker(2)
    comparisons, searches = counted(monkeypatch, "differences"), counted(monkeypatch, "omissions")
    factories = Mock(wraps=omissions.omissions)
    monkeypatch.setattr(omissions, "omissions", factories)
    check_every_mix(master, follower)
    assert comparisons.call_count == len(MIXES)
    assert searches.call_count == 2 * len(METHODS)  # on both members
    assert factories.call_count == 0  # they were searched at the start


def test_start_indexes_the_class_once_for_all_factories(monkeypatch):
    indexes = Mock(wraps=omissions.attributes_of)
    monkeypatch.setattr(omissions, "attributes_of", indexes)
    checker(1).describe(METHODS)
    assert indexes.call_count == 1


def test_search_of_a_long_chain_of_classes_takes_linear_time(monkeypatch):
    length = 40
    source = order("dataclass", "currency: str = 'EUR'")
    source += "class Step0:\n    def run_0(self):\n        return Order('x')\n"
    for number in range(1, length):
        call = f"Step{number - 1}().run_{number - 1}()"
        source += f"class Step{number}:\n    def run_{number}(self):\n        return {call}\n"
    more = f"\n    def build(self) -> None:\n        Step{length - 1}().run_{length - 1}()\n"
    machine = shop(source, 1, more=more)
    visits = Mock(wraps=omissions.names_in)
    monkeypatch.setattr(omissions, "names_in", visits)
    passed = omissions.omissions([machine.build], omissions.Scope(machine))
    assert [names for owner, names in passed.items() if owner.__name__ == "Order"] == [{"name"}]
    assert length <= visits.call_count <= 3 * length
