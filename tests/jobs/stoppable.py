"""Functions with cleanup, and a check that stops them at each possible point in turn."""

import asyncio
import contextlib
import itertools
import sys
import traceback
from types import SimpleNamespace

from clusterconsensus.jobs.thread_stop import JobStopped, ThreadStop


class Run:
    """One call of a function, which is stopped at its ``number``-th opportunity."""

    def __init__(self, number):
        self.open = 0
        """How many blocks were entered, and not left completely."""
        self.steps = 0
        counter = itertools.count()
        self.stop = ThreadStop(lambda: not self._is_requesting and next(counter) >= number)
        self._is_requesting = False
        self._codes = set()

    def watch(self):
        """Request the stop for all functions that have been on the stack, as a watcher might."""
        stack = (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe(1)))
        self._codes.update(itertools.takewhile(lambda code: code is not call.__code__, stack))
        self._is_requesting = True
        # At no instruction, so that each function is monitored, even if a cleanup has called it.
        fields = {"f_lasti": -1, "f_lineno": 0, "f_globals": {}, "f_back": None}
        self.stop.request([SimpleNamespace(f_code=code, **fields) for code in self._codes])
        self._is_requesting = False

    def acquire(self):
        self.watch()
        self.open += 1
        return True

    def release(self):
        self.watch()
        for _ in range(2):
            self.step()
        self.open -= 1

    def step(self):
        self.watch()
        self.steps += 1
        return self.steps % 3

    def __enter__(self):
        self.acquire()
        return self

    def __exit__(self, *details):
        self.release()

    async def __aenter__(self):
        self.acquire()
        await asyncio.sleep(0)

    async def __aexit__(self, *details):
        await asyncio.sleep(0)
        self.release()


def call(function, run):
    """Return whether the function was stopped."""
    try:
        if asyncio.iscoroutine(result := function(run)):
            with contextlib.suppress(StopIteration):
                while True:
                    result.send(None)
    except JobStopped:
        return True
    finally:
        run.stop.withdraw()
    return False


def check_every_point(function):
    for number in itertools.count():
        was_stopped = call(function, run := Run(number))
        assert (run.open, run.stop.was_raised) == (0, was_stopped), f"at point {number}"
        if not was_stopped:
            assert number > 2
            return


def plain_block(run):
    with run:
        run.step()
    run.step()


def nested_blocks(run):
    with run, run as same:
        with (
            same,
            run,
        ):
            run.step()
        run.step()


def conditions_in_loops(run):
    with run:
        for a in range(2):
            for b in range(2):
                if a + b < 0:
                    run.step()
        while run.step():
            try:
                if run.steps < 0:
                    continue
            except KeyError:
                pass


def early_exits(run):
    with run:
        for number in range(3):
            with run:
                if number == 0:
                    continue
                if number == 1:
                    break
        for _ in range(2):
            with run:
                return run.step()
    return None


def acquire_and_try(run):
    run.acquire()
    try:
        if run.acquire():
            try:
                try:
                    run.step()
                finally:
                    run.step()
            finally:
                run.step()
                run.release()
        return run.step()
    finally:
        for _ in range(2):
            with contextlib.suppress(KeyError):
                run.step()
        run.release()


def empty_try(run):
    for _ in range(3):
        run.step()
        run.acquire()
        try:
            pass
        finally:
            run.release()


def handled_errors(run):
    with run:
        for kind in (KeyError, ValueError, OSError):
            run.acquire()
            try:
                with run:
                    raise kind
            except KeyError as error:
                run.steps += len(error.args)
            except ValueError:
                continue
            except:  # noqa: E722
                if run.stop.was_raised:
                    raise
            else:
                run.step()
            finally:
                run.release()


def comprehensions(run):
    with run:
        found = [run.step() for _ in range(3) if run.step()]
        return sum(run.step() for _ in found), {each: each for each in found}


def generators(run):
    @contextlib.contextmanager
    def block():
        run.acquire()
        try:
            yield
        finally:
            run.release()

    def numbers():
        with run:
            yield run.step()
            yield from (run.step() for _ in range(2))

    with block(), contextlib.closing(numbers()) as source:
        for _ in source:
            run.step()


async def async_blocks(run):
    async with run:
        for _ in range(2):
            async with run:
                run.step()
                await asyncio.sleep(0)


# fmt: off
def one_line(run):
    with run: run.step()  # noqa: E701
    with run, run: run.step(); run.step()  # noqa: E701, E702
# fmt: on


FUNCTIONS = [
    *(plain_block, nested_blocks, conditions_in_loops, early_exits, acquire_and_try, empty_try),
    *(handled_errors, comprehensions, generators, async_blocks, one_line),
]
