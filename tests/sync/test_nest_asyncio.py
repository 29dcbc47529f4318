"""Blocking calls work after ``nest_asyncio`` has replaced asyncio's classes."""

import sys

import pytest

from tests.harness.commands import process_output

PROGRAM = """
import asyncio, sys

import nest_asyncio

def reach(moment):
    if sys.argv[1] == moment:
        nest_asyncio.apply()

reach("import")
from clusterconsensus import UnsupportedError
from clusterconsensus.sync.base_store import call_blocking
from clusterconsensus.testing import BlockingTemporaryStore

async def read(store):
    return call_blocking(store, lambda: store.get("key"))

reach("start")
try:
    with BlockingTemporaryStore() as store:
        reach("use")
        with store.lock("lock"):
            store.put("key", "value")
        print(asyncio.run(read(store)).decode())
except UnsupportedError as error:
    print(error)
"""


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["import", "start", "use"])
def test_store_works_with_a_patched_asyncio_or_names_the_remedy(moment):
    output = process_output([sys.executable, "-c", PROGRAM, moment], text=True)
    if moment == "import":
        assert "import clusterconsensus.sync before you call nest_asyncio.apply()" in output
    else:
        assert output == "value\n"
