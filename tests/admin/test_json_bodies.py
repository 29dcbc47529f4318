"""Request bodies as editors save them."""

import aiohttp
import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.store import Store
from tests.participant.helpers import run


@pytest.mark.essential
def test_body_with_a_byte_order_mark_gets_the_same_response(tmp_path):
    async def main():
        async with (
            Store("a", members={"a": "127.0.0.1:0"}, directory=tmp_path) as store,
            Admin(store, address="127.0.0.1:0") as admin,
            aiohttp.ClientSession() as session,
        ):
            await store.put("key", "value")
            for endpoint, body in (("status", "{}"), ("watch", '{"stream": "s"}')):
                url = f"http://{admin.address}/_clusterc/store/{endpoint}"
                async with session.post(url, data=body.encode("utf-8-sig")) as response:
                    assert response.status == 200, await response.text()

    run(main())
