"""Runs a function at the clean exits of a process: after ``atexit``, and at those that skip it.

The children of ``multiprocessing`` and Celery end with ``os._exit``. uvicorn ends a graceful stop
by raising the signal again, with the default action.
"""

import atexit
import multiprocessing
import multiprocessing.util
import signal
import sys
import threading
from collections.abc import Callable
from functools import wraps

_THREAD_NAME = "clusterconsensus-exit"


def run_after_exit_handlers(function: Callable[[], None]) -> None:
    """Run a function after all ``atexit`` handlers, even those that were registered earlier.

    An application can register its handler before it imports this library, which Celery does only
    to send the first task. That can even happen in the handler.
    """
    atexit.register(_LastHandler(function))


class _LastHandler:
    """An ``atexit`` handler that calls a function when it is released.

    Python runs the newest handler first, and has no way to add an older one. But it releases the
    handlers only after it has run them all, and before it stops daemon threads.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._was_called = False

    def __call__(self) -> None:
        self._was_called = True

    def __del__(self) -> None:
        # A handler is also released without a call: if it was registered during the exit, or in a
        # new child of ``multiprocessing``, which does not exit yet.
        if self._was_called or not threading.main_thread().is_alive():
            self._function()


class ExitHook:
    """A function that runs at the exits that skip ``atexit``.

    Arguments:
        function: Must be idempotent, because a process can pass through several of these exits.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._is_installed = False
        self._finalizer: multiprocessing.util.Finalize[None] | None = None

    def install(self) -> None:
        """Cover the exits of this process. Callable from any thread, and again after a fork."""
        if not self._is_installed:
            self._is_installed = True
            self._precede_raised_signals()
            multiprocessing.util.register_after_fork(self, ExitHook._follow_process_target)
        if multiprocessing.parent_process() is not None:
            self._follow_process_target()

    def install_for_celery(self) -> None:
        """Cover the exit of a Celery child. The caller must not be the main thread.

        A signal handler's exception there could leave Celery's lock held.
        """
        if (celery := sys.modules.get("celery.signals")) is not None:
            # Move to the end, so that the application's receivers can still make calls.
            celery.worker_process_shutdown.disconnect(self._on_celery_shutdown)
            celery.worker_process_shutdown.connect(self._on_celery_shutdown)

    def _on_celery_shutdown(self, **details: object) -> None:
        self._function()

    def _precede_raised_signals(self) -> None:
        """Wrap ``signal.raise_signal``.

        A signal handler cannot do this job: uvicorn imports the application after it has saved the
        handlers, and restores them before it raises the signal.
        """
        raise_signal = signal.raise_signal

        @wraps(raise_signal)
        def wrapper(number: int, /) -> None:
            try:
                if (
                    number in (signal.SIGTERM, signal.SIGINT)
                    and signal.getsignal(number) == signal.SIG_DFL
                    and "uvicorn" in sys.modules
                    and threading.current_thread() is threading.main_thread()
                ):
                    self._function()
            finally:
                raise_signal(number)

        signal.raise_signal = wrapper

    def _follow_process_target(self) -> None:
        if multiprocessing.get_start_method(allow_none=True) != "spawn":  # that runs ``atexit``
            if self._finalizer is not None:
                self._finalizer.cancel()
            self._finalizer = multiprocessing.util.Finalize(
                None, self._follow_threads, exitpriority=-sys.maxsize
            )

    def _follow_threads(self) -> None:
        """Run the function once the threads that the process waits for have ended."""

        def others() -> list[threading.Thread]:
            ignored = (threading.current_thread().name, _THREAD_NAME)
            return [
                thread
                for thread in threading.enumerate()
                if thread.name not in ignored and not thread.daemon and thread.is_alive()
            ]

        def follow() -> None:
            while threads := others():
                threads[0].join()
            self._function()

        if others():  # the threads of an executor end only after this thread has returned
            threading.Thread(target=follow, name=_THREAD_NAME, daemon=False).start()
        else:
            self._function()
