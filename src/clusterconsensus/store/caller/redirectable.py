"""The recipe objects that keep local state, which a test store sets aside while it redirects."""

from weakref import WeakValueDictionary

STATEFUL: WeakValueDictionary[int, object] = WeakValueDictionary()
"""The mirrors and job loops of this process, by ``id``."""
