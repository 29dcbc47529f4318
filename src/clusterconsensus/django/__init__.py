"""Django backends, which need the extra ``django`` and make only public requests to the store.

``stores`` finds the store of a backend, and ``cache`` is the cache backend.
``cache_settings`` reads ``CACHES``, ``checks`` reports its problems, and ``sessions`` is an engine.
``tasks`` is the task backend, and ``management`` has its worker command.
``apps`` registers Django's check of ``TASKS``.
``testing`` gives each test of a project an empty store, and ``real_store`` refuses other tests.
"""

from importlib import import_module

from clusterconsensus.django.stores import start_member, store_of

import_module(f"{__name__}.checks")  # registers them; PYTHON_LAZY_IMPORTS would skip a statement

__all__ = ["start_member", "store_of"]
