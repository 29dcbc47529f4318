"""Calls that meet the ``close`` of a blocking client are told that it is closed."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus import OutcomeUnknownError, ParticipantClosedError, sync
from clusterconsensus.client import Client
from tests.participant.helpers import run
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served


def test_only_a_client_that_was_never_open_advises_async_with():
    async def main():
        client = Client("127.0.0.1:1", "shop")
        with pytest.raises(ParticipantClosedError, match="async with"):
            await client.submit(1)
        async with client:
            pass
        with pytest.raises(ParticipantClosedError, match=r"^the client is closed$"):
            await client.submit(1)

    run(main())


def errors_of_busy_threads(client):
    """Close a client while four threads write, and return the error of each."""
    has_written = threading.Event()

    def write():
        while True:
            client.put("a", b"b")
            has_written.set()

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write) for _ in range(4)]
        has_written.wait(PATIENCE)
        client.close()
    return [each.exception() for each in writers]


@pytest.mark.slow
def test_calls_during_a_close_blame_neither_the_caller_nor_the_master(tmp_path):
    with Served(tmp_path, "a") as members:
        for _ in range(20):
            client = sync.StoreClient(members.clients["a"], timeout=PATIENCE)
            for error in errors_of_busy_threads(client):
                assert isinstance(error, ParticipantClosedError | OutcomeUnknownError), error
                assert "closed" in str(error)
                assert "async" not in str(error)
