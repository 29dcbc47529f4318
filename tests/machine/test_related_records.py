"""The work of a start does not multiply with the record types that attributes and methods share."""

from dataclasses import field, make_dataclass

from clusterconsensus import Machine
from clusterconsensus.machine.base import check_machine, methods_of
from clusterconsensus.machine.defaults import recorded
from clusterconsensus.machine.defaults.logged import logged_defaults_of


def test_default_of_a_record_is_examined_once_for_all_methods(monkeypatch):
    record = make_dataclass("Order", [("count", int, field(default=1))])
    rebuilt = []
    rebuild = recorded.rebuild_default

    def method():
        def put(self, order: record) -> None: ...

        return put

    def counted(field, data):
        rebuilt.append(field.name)
        return rebuild(field, data)

    monkeypatch.setattr(recorded, "rebuild_default", counted)
    shop = type("Shop", (Machine,), {f"put{number}": method() for number in range(10)})
    check_machine(shop())
    assert not any(logged_defaults_of(each).exist for each in methods_of(shop).values())
    assert 1 <= len(rebuilt) <= 2
