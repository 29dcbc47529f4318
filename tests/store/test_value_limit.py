"""An oversized value raises one error in every call, and logged entries keep their old one."""

import json
import sys

import pytest

from clusterconsensus.calls import outcomes
from clusterconsensus.feature_levels import FEATURE_LEVEL, LIMITS_LEVEL, TOO_LARGE_LEVEL
from clusterconsensus.store import InvalidOperationError, Put, RequestTooLargeError
from clusterconsensus.store.model.layout import DEADLINE_BYTES
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from tests.harness.commands import process_output
from tests.store import oversized
from tests.store.client.rig import simulate
from tests.store.oversized import LARGE
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import RELEASES, unpacked


async def enter(block):
    async with block:
        pass


def cache(store):
    return store.cache("c", max_entries=10, max_bytes=2**30)


CALLS = {
    "put": lambda store: store.put("k", LARGE),
    "put with a ttl": lambda store: store.put("k", LARGE, ttl=60),
    "put above the limit of a change": lambda store: store.put("k", 3 * LARGE, ttl=60),
    "put_if": lambda store: store.put_if("k", LARGE, revision=0),
    "put_if with a ttl": lambda store: store.put_if("k", LARGE, revision=0, ttl=60),
    "transaction": lambda store: store.transaction((), [Put(b"k", LARGE)]),
    "queue": lambda store: store.queue("q").put(LARGE),
    "with_keys": lambda store: store.queue("q").put("", with_keys={"k": LARGE}),
    "map": lambda store: store.map("m", str).set("k", LARGE.decode()),
    "election": lambda store: enter(store.election("e").lead(LARGE)),
    "group": lambda store: enter(store.group("g").join("a", LARGE)),
    "cache.set": lambda store: cache(store).set({"k": LARGE}),
    "cache.add": lambda store: cache(store).add("k", LARGE[DEADLINE_BYTES:]),
}


def test_oversized_value_raises_the_same_error_in_every_call_and_writes_nothing():
    async def main(rig):
        [member], client = await rig.cluster("a"), await rig.client()
        for store in (member, client):
            for name, call in CALLS.items():
                with pytest.raises(RequestTooLargeError, match="exceeds the limit of 15728"):
                    await call(store)
                assert not member.state.space.keys, name
        await member.put("k", bytes(MAX_VALUE_BYTES), ttl=60)
        assert await cache(member).add("k", bytes(MAX_VALUE_BYTES - DEADLINE_BYTES))

    simulate(main)


@pytest.mark.parametrize("level", range(LIMITS_LEVEL, FEATURE_LEVEL + 1))
def test_logged_entry_fails_with_the_class_of_its_level(level):
    atomic = RequestTooLargeError if level >= TOO_LARGE_LEVEL else InvalidOperationError
    expected = [RequestTooLargeError] * 2 + [atomic] * len(oversized.ATOMIC)
    assert list(map(type, oversized.errors_at(level))) == expected


@pytest.mark.slow
def test_members_of_both_versions_compare_equal_outcomes(tmp_path_factory):
    environment = {"PYTHONPATH": str(unpacked(RELEASES[6], tmp_path_factory))}
    command = [sys.executable, "-P", oversized.__file__]
    released = process_output(command, env=environment, timeout=PATIENCE)
    current = [outcomes.comparable(outcomes.failure(each), 6) for each in oversized.errors_at(6)]
    assert list(map(bytes.fromhex, json.loads(released))) == current
