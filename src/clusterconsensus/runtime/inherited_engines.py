"""Gives a forked child the machines of its parent's members, each as it was between two entries.

A fork waits for the engines' locks. Otherwise the child could get a half-applied entry, and a lock
that no thread of its own would ever release.
"""

import os
from threading import local
from weakref import WeakSet

from clusterconsensus.machine.cells.engine import Engine

running: WeakSet[Engine] = WeakSet()
"""The engines of this process's members."""


class _Held(local):
    engines: tuple[Engine, ...] = ()


_held = _Held()


def _before() -> None:
    _held.engines = tuple(sorted(running.copy(), key=id))  # two threads may fork at once
    for engine in _held.engines:
        engine.lock.acquire()


def _in_parent() -> None:
    engines, _held.engines = _held.engines, ()
    for engine in engines:
        engine.lock.release()


def _in_child() -> None:
    for engine in _held.engines:
        engine.release()
    running.clear()
    _in_parent()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)
