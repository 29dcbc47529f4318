"""A store and the etcd on the PATH (3.4 or 3.5) give equal responses to equal requests."""

import asyncio
import contextlib
import random

import pytest

from tests.etcd.differences import Drawing, comparable, text
from tests.etcd.helpers import ours, theirs
from tests.participant.helpers import run
from tests.support.patience import PATIENCE, eventually
from tests.support.searches import how_many

SEQUENCES = how_many(20, 60, "ETCD_SEQUENCES")
CALLS = 12

pytestmark = pytest.mark.needs("etcd")


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(300 + SEQUENCES)
def test_random_requests_get_same_responses_as_from_etcd(tmp_path):
    async def main():
        async with ours(tmp_path) as here, theirs(tmp_path) as there:
            await here("/kv/put", key="AA==")  # as the other side was, to see whether it is up
            for seed in range(SEQUENCES):
                drawing = Drawing(random.Random(seed))
                for side in (here, there):
                    await side("/kv/deleterange", key="AA==", range_end="AA==")
                drawing.revision = int(
                    (await there("/kv/range", key="AA=="))[1]["header"]["revision"]
                )
                for number in range(CALLS):
                    path, asked = drawing.call()
                    found, wanted = await asyncio.gather(here(path, **asked), there(path, **asked))
                    where = f"sequence {seed}, call {number}: {path} {asked}"
                    assert comparable(found) == comparable(wanted), where
                    header = wanted[1].get("header", {})
                    drawing.revision = int(header.get("revision", drawing.revision))

    asyncio.run(main())


A, MAX = text(b"a"), 2**63 - 1
PUT = {"request_put": {"key": A}}

OMITTED = [
    (path, {})
    for path in (
        *("/kv/range", "/kv/put", "/kv/deleterange", "/kv/txn", "/kv/compaction"),
        *("/lease/revoke", "/lease/timetolive", "/lease/keepalive", "/lease/leases"),
        *("/lock/unlock", "/election/proclaim", "/election/resign", "/election/leader"),
        *("/cluster/member/remove", "/cluster/member/update", "/cluster/member/promote"),
        *("/maintenance/transfer-leadership", "/auth/authenticate"),
    )
] + [
    ("/kv/txn", {"compare": [{}]}),
    ("/kv/txn", {"success": [{}]}),
    ("/kv/txn", {"failure": [{"request_put": {}}]}),
    ("/kv/txn", {"compare": [{"key": A}], "success": [{"request_txn": {}}]}),
    ("/kv/txn", {"compare": [{"key": A, "target": "VALUE"}]}),
    ("/kv/range", {"key": A, "limit": None, "unknown": [1], "keysOnly": True}),
    ("/lease/grant", {"ID": 5}),
    ("/lease/revoke", {"ID": 5}),
]


def boundary_requests():
    yield "/kv/put", {"key": A, "value": text(bytes(1536 * 1024 - 100))}
    yield "/kv/put", {"key": A, "value": text(bytes(1536 * 1024 + 1))}
    yield "/kv/put", {"key": A, "prev_kv": True}
    yield "/kv/put", {"key": text(b"\xff" * 65536)}
    for count in (128, 129):
        yield "/kv/txn", {"compare": [{"key": A}] * count}
        yield "/kv/txn", {"success": [{"request_range": {"key": A}}] * count}
    for number in map(str, (-MAX - 1, -1, 1, MAX - 1, MAX)):
        for bound in ("min_mod_", "max_mod_", "min_create_", "max_create_", ""):
            yield "/kv/range", {"key": A, f"{bound}revision": number}
        yield "/kv/txn", {"success": [PUT, {"request_range": {"key": A, "limit": number}}]}
        yield "/kv/txn", {"compare": [{"key": A, "result": "LESS", "version": number}]}
        yield "/kv/put", {"key": A, "lease": number}
        yield "/kv/compaction", {"revision": number, "physical": True}
        yield "/lease/grant", {"ID": number, "TTL": number}
        yield "/lease/revoke", {"ID": number}


MALFORMED = [
    *("{", "5", "[]", '"a"', "{'key': 1}", '{"key": 5}', '{"key": "hello world!"}', '{"key": "Y"}'),
    *(
        f'{{"key": "{A}", {field}}}'
        for field in (
            *('"limit": 1.5', '"limit": "x"', '"limit": ""', '"limit": true', '"limit": NaN'),
            *(f'"limit": "{MAX + 1}"', '"keys_only": 1', '"range_end": {}', '"sort_order": []'),
        )
    ),
]


async def edge_cases(side):
    for path, request in (*OMITTED, *boundary_requests()):
        yield path, str(request)[:200], comparable(await side(path, **request))
    for body in MALFORMED:
        status, response = await side.post("/kv/range", body)
        yield body, status, response.get("code")


async def wait_queues(side):
    """Three clients compete, the second one gives up, and the third one takes over."""
    for lease in (1, 2, 3):
        await side("/lease/grant", ID=lease, TTL=1000)
    name = text(b"q")

    async def queued(count):
        async def has_count():
            _, found = await side("/kv/range", key=text(b"q/"), range_end=text(b"q0"))
            return int(found.get("count", 0)) == count

        await eventually(has_count)

    def outcome(reply):
        reply[1].pop("header", None)  # etcd's holds the revision of its last internal request
        return comparable(reply)

    for acquire, release, field in (
        ("/lock/lock", "/lock/unlock", "key"),
        ("/election/campaign", "/election/resign", "leader"),
    ):
        first = await side(acquire, name=name, lease=1, value=A)
        yield outcome(first)
        yield outcome(await side(acquire, name=name, lease=1, value=A))
        yield (await side(acquire, name=name, lease=99))[1]["message"]  # etcd loses the code
        second = asyncio.create_task(side(acquire, name=name, lease=2))
        await queued(2)
        third = asyncio.create_task(side(acquire, name=name, lease=3))
        await queued(3)
        second.cancel()
        await queued(2)
        yield third.done()
        yield outcome(await side(release, **first[1]))
        yield outcome(await third)
        if field == "leader":
            for _, holder in (first, third.result()):
                yield outcome(await side("/election/proclaim", value=text(b"new"), **holder))
            yield outcome(await side(release, **first[1]))
        yield outcome(await side("/election/leader", name=name))
        await side(release, **third.result()[1])
        _, unleased = await side(acquire, name=name)
        _, leader = await side("/election/leader", name=name)
        yield (await side("/lease/timetolive", ID=leader["kv"]["lease"]))[1]["grantedTTL"]
        await side(release, **unleased)


async def responses_of_etcd(scenario, base):
    """Record a scenario on etcd 3.4, which on a busy machine sometimes never answers a request.
    A new etcd then gets a second try. Our own server gets none."""
    for attempt in ("first", "second"):
        steps = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PATIENCE), theirs(base / attempt) as there:
                async for step in scenario(there):
                    steps.append(step)
                return steps
    pytest.fail(f"etcd stopped responding twice, the second time after {steps[-1:]}")


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [edge_cases, wait_queues])
def test_scenario_gives_the_same_responses_as_etcd(tmp_path, scenario):
    async def main():
        async with ours(tmp_path) as here:
            await here("/kv/put", key="AA==")
            return [step async for step in scenario(here)]

    expected = asyncio.run(responses_of_etcd(scenario, tmp_path))
    assert [pair for pair in zip(run(main()), expected, strict=True) if pair[0] != pair[1]] == []
