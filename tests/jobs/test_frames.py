"""Reading the position of a job's thread never starts a garbage collection."""

import gc
import sys
import threading

import pytest

from clusterconsensus.util.frames import frame_of


@pytest.mark.parametrize("is_enabled", [False, True])
def test_collector_is_off_only_while_the_threads_are_listed(monkeypatch, request, is_enabled):
    def current_frames(real=sys._current_frames):
        seen.append(gc.isenabled())
        return real()

    seen = []
    monkeypatch.setattr(sys, "_current_frames", current_frames)
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    (gc.enable if is_enabled else gc.disable)()
    assert frame_of(threading.get_ident()).f_code.co_name == "current_frames"
    assert (seen, gc.isenabled()) == ([False], is_enabled)
