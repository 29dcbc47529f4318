"""A forked child has the default actions of its parent's stop signals."""

import sys

import pytest

from tests.harness.commands import run_process

PROGRAM = """
import os, signal, socket, time
from clusterconsensus.util.signals import reset_in_children

def status_of(work, number=0):
    if not (pid := os.fork()):
        os._exit(work() or 0)
    os.kill(pid, number)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

def handle_own_signal():
    signal.signal(signal.SIGTERM, lambda *details: None)
    return status_of(lambda: signal.raise_signal(signal.SIGTERM))

def blocked():
    return signal.pthread_sigmask(signal.SIG_BLOCK, ())

received, wakeup = socket.socketpair()
wakeup.setblocking(False)
signal.set_wakeup_fd(wakeup.fileno())
signal.signal(signal.SIGTERM, lambda *details: None)
reset_in_children([signal.SIGTERM])
for _ in range(5):
    assert status_of(lambda: time.sleep(5), signal.SIGTERM) == -signal.SIGTERM
assert status_of(handle_own_signal) == 0
assert signal.SIGTERM not in blocked()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
assert status_of(lambda: signal.SIGTERM in blocked()) == 1 and signal.SIGTERM in blocked()
wakeup.send(b".")
assert received.recv(100) == b"."
"""


@pytest.mark.essential
def test_signal_of_a_new_child_ends_it_and_never_reaches_the_parent():
    done = run_process([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
