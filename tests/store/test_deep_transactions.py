"""A transaction that is nested too deeply is refused with an error that names the limit."""

import functools

import pytest

from clusterconsensus.store import InvalidOperationError, Put, Transaction
from clusterconsensus.store.model.limits import MAX_DEPTH
from tests.store.virtual import in_virtual_time


def nested(depth):
    return functools.reduce(lambda inner, _: Transaction((), (inner,)), range(depth), Put("a", ""))


@in_virtual_time
async def test_transaction_beyond_the_depth_limit_is_refused(cluster):
    store = cluster.process()
    await store.transaction([], [nested(MAX_DEPTH - 1)])
    for depth in (MAX_DEPTH, 2000):
        with pytest.raises(InvalidOperationError, match="nested more than 8 deep"):
            await store.transaction([], [], [nested(depth)])
