"""A request never gets the response to an earlier request on its connection."""

from unittest.mock import Mock

import pytest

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
