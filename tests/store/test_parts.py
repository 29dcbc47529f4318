"""Names that would overlap are refused, and ``part`` reaches the entries of a name with slashes."""

import pytest

from clusterconsensus.calls import Permission
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.client.rig import simulate
from tests.store.virtual import in_virtual_time


def advice(make, *args):
    with pytest.raises(ValueError, match="must not contain a slash") as refusal:
        make(*args)
    return str(refusal.value).rpartition("write ")[2].replace("…", "int")


@pytest.mark.essential
@pytest.mark.parametrize("name", ["acme/eu", "prod/eu/carts", "/a//", "it's/é", b"\xff/\xfe"])
@in_virtual_time
async def test_name_with_a_slash_is_refused_with_a_line_that_reaches_its_entries(cluster, name):
    store = cluster.process()
    path = name if isinstance(name, bytes) else name.encode()
    for prefix in (b"map/", b"group/", b"map/top/"):
        await store.put(prefix + path + b"/ada", "3")
        await store.put(prefix + path + b"x/bob", "4")
    top = store.map("top", int)
    assert await eval("store." + advice(store.map, name, int)).items() == {"ada": 3}
    assert await eval("store." + advice(store.group, name)).members() == {"ada": b"3"}
    assert await eval("top" + advice(top.part, name)).items() == {"ada": 3}


def test_parts_of_blocking_maps_and_groups_belong_to_their_whole():
    with BlockingTemporaryStore() as store:
        carts = store.map("carts", int)
        carts.part("7").set("tea", 2)
        carts.part("8").set("tea", 5)
        with carts.part("7").mirror() as mirror:
            assert dict(mirror) == {"tea": 2}
        assert carts.items() == {"7/tea": 2, "8/tea": 5}
        assert repr(carts.part("7")) == "<blocking Map 'carts/7'>"
        with store.group("workers").part("eu").join("a", "1"):
            assert store.group("workers").members() == {"eu/a": b"1"}


@in_virtual_time
async def test_names_that_reach_into_a_double_barrier_are_refused(cluster):
    store = cluster.process()
    with pytest.raises(ValueError, match="use a colon"):
        store.double_barrier("a/b", 2, "c")
    for name in ("barrier", "barrier/eu"):
        with pytest.raises(ValueError, match="must not be 'barrier'"):
            store.group(name)


@in_virtual_time
async def test_barrier_does_not_end_the_round_that_has_its_key(cluster):
    store = cluster.process()
    barrier = store.barrier("db/ready")
    async with store.double_barrier("db", 1, "a"):
        began = await store.entry("barrier/db/ready")
        for change in (barrier.lower, barrier.raise_):
            with pytest.raises(ValueError, match="shares its key with a double barrier"):
                await change()
        assert await store.entry("barrier/db/ready") == began


@pytest.mark.parametrize("name", ["deploy", "ready", "db/migrated"])
def test_client_that_may_not_read_raises_and_lowers_a_barrier(name):
    async def main(rig):
        [store] = await rig.cluster("a")
        client = await rig.client(permissions=frozenset({Permission.SUBMIT}))
        await client.barrier(name).raise_()
        with pytest.raises(WaitTimeoutError):
            await store.barrier(name).wait(timeout=1)
        await client.barrier(name).lower()
        await store.barrier(name).wait(timeout=1)

    simulate(main)


@in_virtual_time
async def test_double_barrier_does_not_lower_the_barrier_that_has_its_key(cluster):
    store = cluster.process()
    await store.barrier("db/ready").raise_()
    with pytest.raises(ValueError, match="shares its key with barrier 'db/ready'"):
        async with store.double_barrier("db", 1, "a"):
            pass
    with pytest.raises(WaitTimeoutError):
        await store.barrier("db/ready").wait(timeout=1)
    assert (await store.range("group/")).kvs == ()
