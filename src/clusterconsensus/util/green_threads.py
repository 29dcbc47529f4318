"""Detects that gevent or eventlet has replaced the threads of this process."""

import sys

from clusterconsensus.errors import UnsupportedError

_GREEN = (
    ("gevent", "gevent.monkey", "is_module_patched", "threading"),
    ("eventlet", "eventlet.patcher", "is_monkey_patched", "thread"),
)
"""Libraries that monkey-patch threads, and the function in each that detects it."""


def check_threads() -> None:
    """Reject green threads, with which disk I/O would block the event loop.

    Raises:
        UnsupportedError: gevent or eventlet has monkey-patched threads.
    """
    for name, module, predicate, subject in _GREEN:
        found = sys.modules.get(module)
        if found is not None and getattr(found, predicate)(subject):
            raise UnsupportedError(
                f"{name} has replaced the threads of this program (monkey patching), and a member "
                "needs real ones. Run the web server with threads (gunicorn -k gthread), or run "
                'the member in a separate process: under gevent, Store(shared="process") does that'
            )
