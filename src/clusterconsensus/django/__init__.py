"""Django backends, which need the extra ``django`` and use only the public interface.

``stores`` finds the store of a backend.
"""

from clusterconsensus.django.stores import start_member, store_of

__all__ = ["start_member", "store_of"]
