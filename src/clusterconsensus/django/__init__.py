"""Django backends, which need the extra ``django`` and use only the public interface.

``stores`` finds the store of a backend, and ``cache`` is the cache backend.
``tasks`` is the task backend, and ``management`` has its worker command.
``testing`` gives each test of a project an empty store.
"""

from clusterconsensus.django.stores import start_member, store_of

__all__ = ["start_member", "store_of"]
