"""A request never gets the response to an earlier request on its connection."""

from unittest.mock import Mock

import pytest

from clusterconsensus.client.connector import ResponseLostError
from clusterconsensus.client.http import _Connection, _Pool
from tests.transport.helpers import run

HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n"
WHOLE = HEAD + b"\r\n12"


@pytest.mark.parametrize(
    ("received", "is_read", "is_reused"),
    [
        (WHOLE, True, True),
        (WHOLE, False, False),
        (WHOLE[:-1], True, False),
        (b"", False, False),
        (HEAD + b"Connection: close\r\n\r\n12", True, False),
    ],
)
def test_a_connection_is_reused_only_after_a_whole_response(received, is_read, is_reused):
    async def main():
        pool = _Pool("127.0.0.1:1", None)
        connection = _Connection(pool)
        connection.connection_made(Mock(get_extra_info=lambda name: None))
        for data, read, reused in ((WHOLE, True, True), (received, is_read, is_reused)):
            connection.send(b"request")
            connection.data_received(data)
            if read:
                await connection.read()
            connection.close()
            assert (pool.take_idle() is connection) == reused

    run(main())


@pytest.mark.parametrize(
    ("address", "has_responded", "mentions_tls"),
    [("127.0.0.1:1", False, True), ("127.0.0.1:1", True, False), ("unix:/socket", False, False)],
)
def test_only_a_server_that_never_responded_may_require_tls(address, has_responded, mentions_tls):
    async def main():
        connection = _Connection(_Pool(address, None))
        connection.connection_made(Mock(get_extra_info=lambda name: None))
        if has_responded:
            connection.send(b"request")
            connection.data_received(WHOLE)
            await connection.read()
        connection.send(b"request")
        connection.connection_lost(None)
        with pytest.raises(ResponseLostError, match="closed the connection") as caught:
            await connection.read()
        assert ("may require TLS" in str(caught.value)) == mentions_tls

    run(main())
