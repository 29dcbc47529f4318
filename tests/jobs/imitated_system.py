"""Lets a worker's parent run in the test's process: on a virtual clock, and without children."""

import contextlib
import functools
import json
import select
import socket
from types import SimpleNamespace
from unittest.mock import Mock


def imitate(monkeypatch, module, name, *mocked, **replaced):
    """Replace functions of an imported module for one importer only, and return its copy."""
    mocks = {each: Mock() for each in mocked}
    copy = SimpleNamespace(**vars(getattr(module, name)) | mocks | replaced)
    monkeypatch.setattr(module, name, copy)
    return copy


def arguments_of(mock):
    return [each.args for each in mock.call_args_list]


def unread(connection):
    """Return what has arrived on a socket."""
    with contextlib.suppress(BlockingIOError):
        return connection.recv(1 << 20, socket.MSG_DONTWAIT)
    return b""


def messages_in(connection):
    return [json.loads(line) for line in unread(connection).splitlines()]


def line_of(message):
    return json.dumps(message).encode() + b"\n"


class StillRunningError(Exception):
    """Ends a parent that has outlived its scenario."""


def scenario(steps):
    """Turn a generator into a test that runs whenever the parent of ``system`` would wait.

    It yields the seconds to let pass, and returns the exit status that the parent must then have,
    or None if that must go on.
    """

    @functools.wraps(steps)
    def test(system, **fixtures):
        system.steps, status = steps(system, **fixtures), None
        with contextlib.suppress(StillRunningError):
            status = system.run()
        assert status == system.expected

    return test


class System(contextlib.ExitStack):
    """The clock, the sockets and the log of a parent. A subclass has ``run``."""

    def __init__(self, monkeypatch, module):
        super().__init__()
        self.now = self._resume_at = 1000.0
        self.children, self.ends, self.log = [], [], []
        self.steps, self.expected = None, "no exit before the scenario's end"
        monkeypatch.setattr(module, "log", self.log.append)
        imitate(monkeypatch, module, "select", select=self._select)
        imitate(monkeypatch, module, "socket", socketpair=self.socketpair)

    def socketpair(self):
        """Return a pair, and keep a copy of its second end, as a child would."""
        ours, theirs = map(self.enter_context, socket.socketpair())
        self.ends.append(self.enter_context(theirs.dup()))
        return ours, theirs

    def send_signals(self, *numbers):
        self.ends[0].sendall(bytes(numbers))

    def _select(self, sources, writers, errors, timeout):
        while not (readable := select.select(sources, [], [], 0)[0]) and timeout:
            if self.now < self._resume_at:
                self.now += timeout
                break
            if self.steps is None:
                raise StillRunningError
            try:
                self._resume_at = (next(self.steps) or 0) + self.now
            except StopIteration as end:
                self.steps, self.expected = None, end.value
        return readable, [], []
