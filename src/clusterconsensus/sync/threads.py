"""Thread primitives that survive signal handlers and gevent's monkey patching.

Under gevent the event loop still gets an operating system thread. In a greenlet, a request that
computes would delay lease renewals, and every other greenlet would see a running event loop, in
which Django refuses database queries. Callers wait cooperatively, so other greenlets keep running.
"""

import math
import sys
import threading
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, cast

from clusterconsensus.util.clock import steady_seconds
from clusterconsensus.util.green_threads import check_threads
from clusterconsensus.util.os_threads import start_os_thread
from clusterconsensus.util.platforms import IS_WINDOWS, SIGNAL_POLL_SECONDS


def unlocks_on_error[MethodT: Callable[..., Any]](method: MethodT) -> MethodT:
    """Make sure that a method that raises has released its object's reentrant ``_lock``.

    A signal handler can raise after ``with`` has acquired a lock and before the block begins.
    Every other thread would then wait for that lock forever.
    """

    @wraps(method)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        was_owned = self._lock._is_owned()
        try:
            return method(self, *args, **kwargs)
        except BaseException:
            while not was_owned and self._lock._is_owned():
                self._lock.release()
            raise

    return cast(MethodT, wrapper)


def uses_gevent() -> bool:
    """Return whether gevent has patched ``threading``."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def has_gevent_io() -> bool:
    """Return whether gevent has patched threads, sockets or polling.

    Its sockets and poll objects belong to the thread that creates them. Using one in another thread
    can crash the process, also after ``patch_all(thread=False)``.
    """
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and any(
        map(monkey.is_module_patched, ("threading", "socket", "select"))
    )


class Latch:
    """An event that is set once, by one thread.

    Unlike ``threading.Event``, it stays usable when a signal handler raises inside ``wait``.
    """

    __slots__ = ("_lock", "_wakers", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._wakers: list[Callable[[], object]] = []
        self._lock = None if uses_gevent() else threading.Lock()
        if self._lock is not None:
            self._lock.acquire()

    def set(self) -> None:
        """Wake all waiters. Idempotent."""
        if self.is_set:
            return
        self.is_set = True
        if self._lock is not None:
            self._lock.release()
        for wake in tuple(self._wakers):
            wake()

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the latch is set; return False if the wait timed out."""
        if self.is_set:
            return True
        if self._lock is None:
            self._wait_in_greenlet(math.inf if timeout is None else timeout)
        elif IS_WINDOWS:
            deadline = math.inf if timeout is None else steady_seconds() + timeout
            while (left := deadline - steady_seconds()) > 0 and not self.is_set:
                if self._lock.acquire(timeout=min(left, SIGNAL_POLL_SECONDS)):
                    self._lock.release()
        elif timeout is None:
            with self._lock:
                pass
        elif self._lock.acquire(timeout=min(timeout, threading.TIMEOUT_MAX)):
            self._lock.release()
        return self.is_set

    def _wait_in_greenlet(self, timeout: float) -> None:
        event = sys.modules["gevent.event"].Event()
        wake = partial(sys.modules["gevent"].get_hub().loop.run_callback_threadsafe, event.set)
        deadline = steady_seconds() + timeout
        self._wakers.append(wake)
        try:
            while not self.is_set and (left := deadline - steady_seconds()) > 0:
                event.wait(min(left, 3600))  # without a timer, an idle hub reports a deadlock
        finally:
            self._wakers.remove(wake)


def check_timeout(timeout: float | None) -> None:
    """Raise an error if a timeout is negative or not a number."""
    if timeout is not None and not hasattr(timeout, "__float__"):
        raise TypeError(f"the timeout must be a number of seconds, got {timeout!r:.80}")
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"the timeout must be None or at least 0 seconds, got {timeout}")


def start_thread(target: Callable[[], None], name: str) -> Callable[[], object]:
    """Start a daemon thread of the operating system; return a function that joins it.

    Raises:
        UnsupportedError: eventlet has patched ``threading``.
    """
    if not uses_gevent():
        check_threads()
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread.join
    ended = Latch()

    def run() -> None:
        try:
            target()
        finally:
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)  # this thread's own hub
            ended.set()

    sys.modules["gevent"].get_hub()  # the caller's hub must exist first, to get the default loop
    start_os_thread(run)
    return ended.wait
