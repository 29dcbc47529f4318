"""A snapshot frees its copy of the store in steps, between which other threads can run."""

import gc
import sys
from itertools import islice

import pytest

from clusterconsensus.store.model.operations import Compact, Delete, Put
from clusterconsensus.store.replicated import sorted_map
from clusterconsensus.util import memory
from tests.store.states import Store

KEYS = 1000
LOOPS = ("discard", "release")
"""A step is a line of these functions. Measuring at every line would take too long."""


def freed_by(function):
    """Return the memory blocks that a function frees, and the most of them in one step."""
    before = last = sys.getallocatedblocks()
    most, earlier = 0, sys.gettrace()

    def measure(*_):
        nonlocal last, most
        now = sys.getallocatedblocks()
        last, most = now, max(most, last - now)
        return measure

    gc.disable()
    sys.settrace(lambda frame, *_: measure if frame.f_code.co_name in LOOPS else None)
    try:
        function()
        measure()
    finally:
        sys.settrace(earlier)
        gc.enable()
    return before - last, most


@pytest.mark.slow
@pytest.mark.parametrize("has_history", [False, True])
@pytest.mark.parametrize("chunks_read", [0, 2, None], ids=["unread", "abandoned", "complete"])
def test_copy_of_deleted_keys_is_freed_in_steps(monkeypatch, has_history, chunks_read):
    monkeypatch.setattr(sorted_map, "BLOCK", 16)
    monkeypatch.setattr(memory, "STEP_OBJECTS", 40)
    monkeypatch.setattr("clusterconsensus.store.replicated.snapshot.CHUNK_BYTES", 4096)
    store = Store()
    for number in range(KEYS):
        store(Put(b"key/%d" % number, b"value %d" % number))
    if not has_history:
        store(Compact(store.state.space.revision))
    count = len(list(store.state.snapshot()))
    chunks = store.state.snapshot()
    store(Delete(b"key/", b"key0"))
    store(Put(b"last"))
    store(Compact(store.state.space.revision))
    list(islice(chunks, count if chunks_read is None else chunks_read))
    freed, most = freed_by(chunks.close if chunks_read is not None else lambda: list(chunks))
    assert freed > 2 * KEYS
    assert most < KEYS / 2
