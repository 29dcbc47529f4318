"""Watches on the store and on etcd deliver the same events in the same order.

etcd sends past events in one message. The store sends one message per revision, with that revision
in its header, so a client that resumes after it misses nothing.
"""

import asyncio

import pytest

from tests.etcd.differences import plain, text
from tests.etcd.helpers import ours, theirs
from tests.support.patience import PATIENCE

pytestmark = pytest.mark.needs("etcd")

ALL = {"key": text(b"\0"), "range_end": text(b"\0")}


async def change(side):
    """Some revisions, from 3 to 8."""
    put = {"request_put": {"key": text(b"k1"), "value": text(b"1")}}
    await side("/kv/put", key=text(b"k"), value=text(b"0"))
    await side("/kv/txn", success=[put, {"request_put": {"key": text(b"k2")}}])
    await side("/lease/grant", TTL="1000", ID="7")
    await side("/kv/put", key=text(b"k1"), lease="7")
    await side("/kv/put", key=text(b"other"), lease="7")
    await side("/lease/revoke", ID="7")
    await side("/kv/deleterange", key=text(b"k"), range_end=text(b"l"))


WATCHES = [
    ({"key": text(b"k1"), "start_revision": "1"}, 3),
    ({**ALL, "start_revision": "3", "prev_kv": True}, 9),
    ({**ALL, "start_revision": "4", "filters": ["NOPUT"]}, 4),
    ({"key": text(b"k"), "range_end": text(b"l"), "start_revision": "8"}, 2),
]


async def events(documents, count):
    """Read a watch's creation response and the given number of events."""
    assert (await anext(documents))["created"]
    found = []
    while len(found) < count:
        document = await anext(documents)
        found += document["events"]
        assert int(document["header"]["revision"]) >= int(found[-1]["kv"]["mod_revision"])
    return plain(found)


async def told(side):
    await change(side)
    found = []
    for asked, count in WATCHES:
        async with side.watch(**asked) as documents:
            found.append(await events(documents, count))
    await side("/kv/compaction", revision="6")
    async with side.watch(**ALL, start_revision="2") as documents:
        found.append([plain(await anext(documents)) for _ in range(2)])
    async with side.watch(**ALL, start_revision="11") as documents:
        for _ in range(3):
            await side("/kv/put", key=text(b"k"))
        found.append(await events(documents, 1))
    async with side.watch(key=text(b"k"), range_end=text(b"a")) as documents:
        found.append(plain(await anext(documents)))
    async with side.watch() as documents:  # of the smallest key alone
        await side("/kv/put", key=text(b"k"))
        await side("/kv/put", key=text(b"\0"))
        found.append(await events(documents, 1))
    return found


@pytest.mark.slow
def test_watches_deliver_the_same_events_as_etcd(tmp_path):
    async def main():
        async with ours(tmp_path) as here, theirs(tmp_path) as there:
            await here("/kv/put", key="AA==")
            async with asyncio.timeout(PATIENCE):
                assert await told(here) == await told(there)

    asyncio.run(main())
