"""A record that a method returns may be renamed and gain a field in one release."""

import pytest

from clusterconsensus.machine.methods.results import with_renamed


def records(**fields):
    return {name: dict.fromkeys(keys.split(), b"") for name, keys in fields.items()}


@pytest.mark.parametrize(
    ("old", "new", "pairs"),
    [
        (records(Order="item"), records(Purchase="item gift"), {"Purchase": "Order"}),
        (
            records(Buyer="name", Seller="name"),
            records(Customer="name vip", Vendor="name"),
            {"Customer": "Buyer", "Vendor": "Seller"},
        ),
        (
            records(Order="lines", Line="id count"),
            records(Purchase="to lines", Address="id city", Item="id count tax"),
            {"Purchase": "Order", "Item": "Line"},
        ),
        (
            records(Done="id", Failed="id reason"),
            records(Refused="id reason", Accepted="id"),
            {"Accepted": "Done", "Refused": "Failed"},
        ),
        (
            records(Order="buyer line", Buyer="id", Line="id count"),
            records(Order="shop buyer line", Shop="id city", Customer="id", Item="id count"),
            {"Customer": "Buyer", "Item": "Line"},
        ),
        (records(Order="item"), records(Order="item gift", Gift="item"), {}),
        (records(Order="item"), records(Refund="cents"), {}),
    ],
)
def test_renamed_records_are_paired_alike_for_an_old_and_a_new_caller(old, new, pairs):
    assert with_renamed(old, new) == old | {now: old[then] for now, then in pairs.items()}
    assert with_renamed(new, old) == new | {then: new[now] for now, then in pairs.items()}
