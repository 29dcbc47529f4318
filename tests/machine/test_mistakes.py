"""Habits from asyncio and dataclasses get an error that names the remedy."""

import dataclasses

import pytest

from clusterconsensus import InvalidChangeError, Machine
from clusterconsensus.machine.base import call


class Till(Machine):
    def sell(self):
        pass

    async def refund(self):
        pass

    def receipts(self):
        yield


@pytest.mark.parametrize("method", [Till.refund, Till.receipts])
def test_method_that_suspends_is_rejected_before_it_is_sent(method):
    with pytest.raises(InvalidChangeError, match="'async def' or 'yield'"):
        call(Till(), method, (), {})


def test_bound_method_is_rejected():
    till = Till()
    with pytest.raises(InvalidChangeError, match=r"pass Till\.sell"):
        call(till, till.sell, (), {})


def test_dataclass_field_is_rejected():
    class Shop(Machine):
        orders: list[int] = dataclasses.field(default_factory=list)

    with pytest.raises(TypeError, match=r"Shop\.orders needs a plain initial value"):
        Shop()
