"""Raises an exception wherever a signal handler could."""

import gc
import itertools
import sys


class TimeLimitError(Exception):
    """An ordinary exception, like Celery's soft time limit."""


def interrupt_everywhere(action, kind=TimeLimitError):
    """Run an action once for each point at which Python runs signal handlers, and raise there.

    These are the start of a function and the return from a built-in. The exception stays alive
    while the caller checks the outcome, so its traceback must not keep anything held.
    """
    for point in itertools.count():
        passed = itertools.count()

        def profile(frame, event, argument, point=point, passed=passed):
            if event in ("call", "c_return") and next(passed) == point:
                raise kind

        caught = None
        gc.disable()
        try:
            sys.setprofile(profile)
            action()
        except kind as error:
            caught = error
        finally:
            sys.setprofile(None)
            gc.enable()
        yield caught
        if next(passed) <= point:
            assert point > 10
            return
