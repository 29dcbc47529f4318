"""Registers the Celery transport at the interpreter's start, if all imports are lazy.

Kombu then resolves a broker's URL before it loads any entry point; see ``kombu_alias``.
``clusterconsensus.start`` makes every process of the environment call this module. It is therefore
outside the package, and imports nothing in other processes.
"""

import sys


def register_transport() -> None:
    """Import the module that registers the transport, if Kombu would do so too late."""
    if sys.flags.lazy_imports != 1:  # type: ignore[attr-defined]  # 1 stands for "all"
        return
    from importlib.util import find_spec

    if find_spec("kombu") is not None:
        # Python sets this mode only after this call. Without it, Kombu would load ``ssl`` and
        # other modules before a program can let gevent patch them.
        sys.set_lazy_imports("all")
        import clusterconsensus.kombu_alias  # noqa: F401 - an import in a function is never lazy
