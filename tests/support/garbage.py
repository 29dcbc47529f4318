"""Finds the objects that reference cycles keep in memory."""

import gc
from contextlib import contextmanager


@contextmanager
def left_in_cycles(kind):
    """Yield a list that gets the block's objects of a class that only a collection would free."""
    found, debug = [], gc.get_debug()
    while gc.collect():  # finalizers can keep an earlier test's garbage for another collection
        pass
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield found
        gc.collect()
        found += (each for each in gc.garbage if isinstance(each, kind))
    finally:
        gc.set_debug(debug)
        gc.garbage.clear()
