"""Hides containers from the garbage collector, which would visit each of their items.

An untracked container is still freed with its last reference, and keeps its items alive. Only a
cycle through it is never collected. Without ``ctypes`` nothing is hidden, and pauses are longer.
"""

from collections.abc import Callable


def _c_function(name: str) -> Callable[[object], None]:
    try:
        from ctypes import PYFUNCTYPE, py_object, pythonapi

        return PYFUNCTYPE(None, py_object)((name, pythonapi))
    except ImportError, AttributeError:
        return lambda _: None


untrack = _c_function("PyObject_GC_UnTrack")
track = _c_function("PyObject_GC_Track")
"""Undoes ``untrack``. The interpreter aborts if the object is tracked already."""


def acyclic[T](container: T) -> T:
    """Untrack and return a list, a dict or an instance with slots that is never part of a cycle."""
    untrack(container)
    return container
