"""The program of a forked child. Its signals are blocked, so no handler of the application runs."""

import gc
import logging
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NoReturn

import msgspec

from clusterconsensus.runtime.forks import reports
from clusterconsensus.runtime.sliced_steps import SlicedSteps
from clusterconsensus.transport.forking import drop_inherited
from clusterconsensus.util.printable import LONGEST_ERROR, printable

MAX_LOGGED = 20
"""The number of log records that one child passes on."""


def run[ResultT](
    steps: SlicedSteps[ResultT], encode: Callable[[ResultT], Iterable[bytes]], descriptor: int
) -> NoReturn:
    """Finish the steps, write the result to a pipe, and exit without any cleanup."""
    try:
        with open(descriptor, "wb") as pipe:
            try:
                _isolate(pipe)
                while not steps.advance(time.monotonic, reports.HEARTBEAT_SECONDS):
                    _send(pipe, reports.Heartbeat())
                for data in encode(steps.result()):
                    _send(pipe, reports.Chunk(data))
                _send(pipe, reports.Finished(time.process_time()))
            except Exception as error:
                _send(pipe, reports.Failed(printable(repr(error), LONGEST_ERROR)))
    finally:
        os._exit(0)


def _isolate(pipe: BinaryIO) -> None:
    """Detach this child from the application's descriptors, finalizers and log handlers.

    It must not hold the application's ports and locks, or act for it. Its log records go to the
    parent through ``pipe``.
    """
    gc.disable()  # a fork hook may have enabled it, and finalizers must not run twice
    descriptors = set(map(int, os.listdir("/proc/self/fd")))
    drop_inherited(descriptors - {pipe.fileno()})
    for logger in logging.root.manager.loggerDict.values():
        if isinstance(logger, logging.Logger):
            logger.handlers = []
            logger.propagate = True
    logging.root.handlers = [_Forwarder(pipe)]
    logging.captureWarnings(True)
    with suppress(OSError):  # if memory runs out, the kernel should kill this process first
        Path("/proc/self/oom_score_adj").write_bytes(b"1000")


def _send(pipe: BinaryIO, report: reports.Report) -> None:
    data = msgspec.msgpack.encode(report)
    pipe.write(reports.LENGTH.pack(len(data)) + data)
    pipe.flush()


class _Forwarder(logging.Handler):
    """The child's only log handler. Those of the application would write files or use sockets."""

    def __init__(self, pipe: BinaryIO) -> None:
        super().__init__(logging.WARNING)
        self._pipe = pipe
        self._sent: set[reports.Logged] = set()

    def emit(self, record: logging.LogRecord) -> None:
        text = printable(record.getMessage(), LONGEST_ERROR)
        logged = reports.Logged(record.name, record.levelno, text)
        if logged not in self._sent and len(self._sent) < MAX_LOGGED:
            self._sent.add(logged)
            _send(self._pipe, logged)
