"""The cleanup of a forked child where the selector is a kqueue, which a fork does not copy."""

import os
import sys

import pytest

from clusterconsensus.transport.forking import drop_inherited
from tests.harness.commands import run_process
from tests.support.patience import PATIENCE

PROGRAM = """
import os, selectors, socket

class ClosedByFork(selectors.DefaultSelector):
    owner = os.getpid()

    def fileno(self):
        if self.owner != os.getpid():
            raise ValueError("the kqueue is closed")
        return super().fileno()

selectors.DefaultSelector = ClosedByFork

import asyncio
from clusterconsensus.sync import LoopThread

async def register():
    asyncio.get_running_loop().add_reader(near, print)

near, far = socket.socketpair()
with LoopThread() as calls:
    calls.call(register)
    if not os.fork():
        os._exit(not os.path.samestat(os.fstat(near.fileno()), os.stat(os.devnull)))
    assert os.wait()[1] == 0, "the child kept the loop's socket"
"""


@pytest.mark.slow
def test_child_drops_the_loops_sockets_although_its_kqueue_is_closed():
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM]
    done = run_process(command, capture_output=True, text=True, timeout=PATIENCE)
    assert (done.returncode, done.stderr) == (0, "")


def test_number_of_a_descriptor_that_was_not_inherited_is_reserved():
    free = os.open(os.devnull, os.O_RDONLY)
    os.close(free)
    drop_inherited([free])
    assert os.path.samestat(os.fstat(free), os.stat(os.devnull))
    os.close(free)
