"""Forks while a class's client has a line: ``python -m tests.sync.line_forks FORM ADDRESS``.

All three processes then call at once. For each call, they print their session and its result.
"""

import asyncio
import os
import sys

import pytest

from clusterconsensus import sync
from clusterconsensus.client import Client
from tests.client.line_helpers import Shop
from tests.harness.waiting import until
from tests.store.shared.lines import record_http
from tests.support.patience import PATIENCE


def main(form, address):
    def run(result):
        return loop.run_until_complete(result) if form == "async" else result

    def session():
        return run(client.call(Shop.describe, 0))[2]

    def has_line():
        http.clear()
        session()
        return not http

    def work():
        own_session = session()
        for size in range(20):
            os.write(1, f"{own_session} {run(client.call(Shop.add))}\n".encode())
            assert run(client.read(Shop.blob, size)) == bytes(size)
        assert not http, http

    def close():
        run(client.aclose() if form == "async" else client.close())

    http = record_http(pytest.MonkeyPatch())
    loop = asyncio.new_event_loop()
    client = (Client if form == "async" else sync.Client)(address, "shop", timeout=PATIENCE)
    if form == "async":
        run(client.__aenter__())
    until(has_line)
    first_session = session()
    children = []
    for _ in range(2):
        children.append(os.fork())
        if not children[-1]:
            loop = asyncio.new_event_loop()
            until(has_line)
            work()
            close()
            sys.exit()
    work()
    assert [os.waitpid(child, 0)[1] for child in children] == [0, 0]
    work()
    assert session() == first_session
    close()


if __name__ == "__main__":
    main(*sys.argv[1:])
