"""Django backends, which need the extra ``django`` and use only the public interface.

``stores`` finds the store of a backend, ``cache`` is the cache backend, and ``sessions`` the session
engine. ``cache_settings`` reads ``CACHES``, and ``checks`` reports its problems.
``tasks`` is the task backend, and ``management`` has its worker command.
``testing`` gives each test of a project an empty store.
"""

from clusterconsensus.django import checks  # noqa: F401 - the import registers them
from clusterconsensus.django.stores import start_member, store_of

__all__ = ["start_member", "store_of"]
