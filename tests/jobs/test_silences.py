"""How the parent of a worker counts the silence of its child, which these tests imitate."""

import contextlib
import json
import socket
from unittest.mock import Mock

from clusterconsensus.jobs.worker import threads_parent
from clusterconsensus.jobs.worker.threads_parent import BEAT_SECONDS, BLOCKED_SECONDS

BEATS = round(BLOCKED_SECONDS / BEAT_SECONDS)

RUN = {
    "threads": [],
    "hangs_at": 1e18,
    "max_silence": BLOCKED_SECONDS,
    "grace": 0,
    "is_overdue": False,
    "claim": {"title": "the job"},
}


def test_only_an_unbroken_silence_gets_a_child_killed(monkeypatch, capfd):
    with contextlib.ExitStack() as stack:
        ours, theirs = map(stack.enter_context, socket.socketpair())
        monkeypatch.setattr(socket, "socketpair", lambda: (ours, theirs.dup()))
        monkeypatch.setattr(threads_parent.subprocess, "Popen", Mock())
        monkeypatch.setattr(threads_parent, "_thread_states", lambda pid: {})
        child = threads_parent._Child([], [])
        for _ in range(3):
            theirs.sendall(json.dumps({"runs": {"1": RUN}, "ticks": []}).encode() + b"\n")
            child.receive()
            for _ in range(BEATS - 1):
                child.on_silent_interval()
            assert not child.was_killed
        child.on_silent_interval()
    assert child.was_killed
    assert "the job has blocked the worker for 3 s" in capfd.readouterr().err
