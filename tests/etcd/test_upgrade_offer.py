"""The gateway serves a client that offers HTTP/2, as Java's does by default."""

import json

import pytest

from tests.etcd.helpers import ours
from tests.transport.helpers import run


@pytest.mark.essential
def test_only_one_of_two_competing_transactions_with_an_offer_succeeds(tmp_path):
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": ""}
    lock = {
        "compare": [{"key": "aw==", "target": "CREATE", "create_revision": 0}],
        "success": [{"request_put": {"key": "aw==", "value": "dg=="}}],
    }

    async def main():
        async with ours(tmp_path) as gateway:
            return [await gateway.post("/kv/txn", json.dumps(lock), offer) for _ in range(2)]

    results = [(status, "succeeded" in document) for status, document in run(main())]
    assert results == [(200, True), (200, False)]
