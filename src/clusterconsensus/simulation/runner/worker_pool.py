"""A pool of worker processes that run seeds.

Each worker is a new interpreter that reads one seed at a time from its standard input and responds
with one line of JSON, so the pool always knows which seed a worker is running. If a worker dies
(from a signal, lack of memory, or a state machine that exits) or times out, that seed counts as a
crash and a new worker continues.

Workers exit when their standard input closes, so they never outlive the parent.
"""

import contextlib
import os
import queue
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator

import msgspec

from clusterconsensus.simulation.runner.options import Options, lost, run_seed
from clusterconsensus.simulation.runner.seeds import Result
from clusterconsensus.simulation.runner.subprocesses import describe_exit, environment, stderr_tail

MAX_SEED_SECONDS = 300.0
"""The timeout of one seed, in real seconds. A typical seed takes about one."""

KEPT_BYTES = 4096
"""The number of bytes kept from the end of a worker's standard error."""

AHEAD = 4
"""The number of seeds per worker that may run ahead of the oldest unfinished seed."""

PROGRAM = "from clusterconsensus.simulation.runner.worker_pool import serve; serve()"


class Worker:
    """The parent's handle on one worker process."""

    def __init__(self, options: Options) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            env=environment(),
        )
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        assert self.process.stderr is not None
        self.orders, self.answers = self.process.stdin, self.process.stdout
        self.stderr = self.process.stderr
        self.place: int | None = None
        self.seed = 0
        self.since = time.monotonic()
        self.ends = ""
        self._buffer = b""
        self._stderr_tail = b""
        self._write(msgspec.json.encode(options))

    def give(self, index: int, seed: int) -> None:
        """Send the worker a seed, and remember the seed's position in the run."""
        self.place, self.seed, self.since = index, seed, time.monotonic()
        self._write(str(seed).encode())

    def _write(self, line: bytes) -> None:
        with contextlib.suppress(BrokenPipeError):  # the next read detects the dead worker
            self.orders.write(line + b"\n")

    def read_result(self) -> Result | None:
        """Read from the worker, and return a result once it is complete.

        Raises:
            EOFError: the worker has exited.
        """
        data = os.read(self.answers.fileno(), 1 << 16)
        if not data:
            raise EOFError
        self._buffer += data
        line, end, rest = self._buffer.partition(b"\n")
        if not end:
            return None
        self._buffer = rest
        return msgspec.json.decode(line, type=Result)

    def read_stderr(self) -> bool:
        """Read the worker's standard error and keep its tail. Return False at end of file."""
        data = os.read(self.stderr.fileno(), 1 << 16)
        self._stderr_tail = (self._stderr_tail + data)[-KEPT_BYTES:]
        return bool(data)

    def describe_exit(self) -> str:
        """Describe how the worker exited. Call ``end`` first."""
        os.set_blocking(self.stderr.fileno(), False)  # its children may hold the pipe open
        with contextlib.suppress(BlockingIOError):
            while self.read_stderr():
                pass
        how = self.ends or describe_exit(self.process.wait())
        return f"the worker process {how}{stderr_tail(self._stderr_tail)}"

    def end(self) -> None:
        """Kill the worker if it is still running, and wait for it."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()

    def close(self) -> None:
        """Close the worker's pipes. Call ``end`` first."""
        for pipe in (self.orders, self.answers, self.stderr):
            pipe.close()


class WorkerPool:
    """A pool of workers. Leaving its ``with`` block kills them all.

    Arguments:
        options: The options for all seeds.
        jobs: The number of workers.
    """

    def __init__(self, options: Options, jobs: int) -> None:
        self.options = options
        self.jobs = jobs
        self._workers: list[Worker] = []
        self._selector = selectors.DefaultSelector()

    def __enter__(self) -> WorkerPool:
        return self

    def __exit__(self, *details: object) -> None:
        for worker in self._workers:
            worker.end()
            worker.close()
        self._selector.close()

    def run(self, numbers: Iterable[int], take: Callable[[Result], bool]) -> None:
        """Run seeds until none are left or ``take`` returns False.

        Arguments:
            numbers: The seeds.
            take: Called with each result, in seed order.
        """
        waiting = enumerate(numbers)
        given = taken = 0
        done: dict[int, Result] = {}
        more = True
        while True:
            while more and given - taken < self.jobs * AHEAD:
                worker = self._idle()
                if worker is None:
                    break
                index, seed = next(waiting, (None, 0))
                if index is None:
                    more = False
                    break
                worker.give(index, seed)
                given += 1
            if given == taken:
                return
            for index, result in self._listen():
                done[index] = result
            while taken in done:
                taken += 1
                if not take(done.pop(taken - 1)):
                    return

    def _idle(self) -> Worker | None:
        for worker in self._workers:
            if worker.place is None:
                return worker
        if len(self._workers) == self.jobs:
            return None
        worker = Worker(self.options)
        self._workers.append(worker)
        self._selector.register(worker.answers, selectors.EVENT_READ, worker)
        self._selector.register(worker.stderr, selectors.EVENT_READ, worker)
        return worker

    def _listen(self) -> Iterator[tuple[int, Result]]:
        """Wait up to one second for output, and yield finished results with their positions."""
        for key, _ in self._selector.select(1.0):
            worker: Worker = key.data
            if worker not in self._workers:
                continue  # removed earlier in this loop
            if key.fileobj is worker.stderr:
                if not worker.read_stderr():
                    self._selector.unregister(worker.stderr)
                continue
            try:
                result = worker.read_result()
            except EOFError:
                yield from self._reap(worker)
            else:
                if result is not None and worker.place is not None:
                    index, worker.place = worker.place, None
                    yield index, result
        now = time.monotonic()
        for worker in [each for each in self._workers if each.place is not None]:
            if now - worker.since > MAX_SEED_SECONDS:
                worker.ends = f"timed out after {MAX_SEED_SECONDS:g} s"
                yield from self._reap(worker)

    def _reap(self, worker: Worker) -> Iterator[tuple[int, Result]]:
        self._workers.remove(worker)
        for pipe in (worker.answers, worker.stderr):
            if pipe in self._selector.get_map():
                self._selector.unregister(pipe)
        worker.end()
        text = worker.describe_exit()
        worker.close()
        if worker.place is not None:
            yield worker.place, lost(self.options.plan(worker.seed), DIED, text)


DIED = "process"
"""The ``rule`` of the violation that is reported when a worker dies."""


# -- in the worker


def serve() -> None:
    """Run the seeds from standard input until it is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep a state machine's prints out of the responses
    options = msgspec.json.decode(sys.stdin.buffer.readline(), type=Options)
    orders: queue.SimpleQueue[int] = queue.SimpleQueue()
    threading.Thread(target=_read_seeds, args=(orders,), daemon=True).start()
    while True:
        result = run_seed(orders.get(), options)
        answers.write(msgspec.json.encode(result) + b"\n")
        answers.flush()


def _read_seeds(orders: queue.SimpleQueue[int]) -> None:
    """Read seeds in a separate thread, so that the worker can exit in the middle of a seed."""
    for line in sys.stdin.buffer:
        orders.put(int(line))
    os._exit(0)
