"""The tracebacks of exceptions in ``apply``, from the master to the submitter or to its log.

A traceback differs between installations, so it is added only to the copy of an outcome that the
submitter receives. Session tables, snapshots and checksums never hold it. It is text, and keeps no
frame alive.
"""

import logging
import math
import traceback
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from functools import lru_cache

from clusterconsensus.calls import outcomes
from clusterconsensus.errors import ApplyError
from clusterconsensus.util.printable import printable

MAX_FRAMES = 20
"""The number of innermost frames that are shown for each exception."""
MAX_CAUSES = 3
MAX_CHARACTERS = 6_000
MAX_REQUEST_CHARACTERS = 12_000
"""The limit for all tracebacks of an atomic batch, whose outcome must fit into one message."""
MAX_DETAIL_CHARACTERS = 200

HEADING = "Traceback of apply on the master (most recent call last):\n"
CAUSE = "\nCaused by "

LOG_SECONDS = 600.0
MAX_LOGGED = 50
"""The number of distinct tracebacks that are logged within ``LOG_SECONDS``."""


class Tracebacks:
    """The tracebacks of the group that the master is applying."""

    def __init__(self) -> None:
        self.texts: defaultdict[bytes, deque[str]] = defaultdict(deque)
        """By outcome, in the order of the changes."""

    def record(self, outcome: bytes, text: str) -> None:
        """Keep the result of ``traceback_of`` for a failure, to be attached to it later."""
        if text:
            self.texts[outcome].append(text)

    def attach(self, found: Sequence[bytes | None]) -> list[bytes | None]:
        """Return the outcomes of the group with their tracebacks."""
        return [outcome and self._attach_to_request(outcome) for outcome in found]

    def _attach_to_request(self, outcome: bytes) -> bytes:
        """Return a request's outcome with a traceback added to each failure, up to a size limit."""
        is_batch = outcome[:1] == outcomes.BATCH
        parts = outcomes.split_batch(outcome) if is_batch else [outcome]
        characters = 0
        for index, part in enumerate(parts):
            if part[:1] == outcomes.FAILURE and self.texts.get(part):
                text = self.texts[part].popleft()
                characters += len(text)
                if characters <= MAX_REQUEST_CHARACTERS:
                    parts[index] = outcomes.with_note(part, text)
        return outcomes.batch(parts) if is_batch else parts[0]


def traceback_of(error: BaseException) -> str:
    """Return the traceback of a failure and its causes, or "" if all frames are the library's."""
    text = _stack_of(error)
    if not text:
        return ""
    for _ in range(MAX_CAUSES):
        cause = error.__cause__ if error.__suppress_context__ else error.__context__
        if cause is None:
            break
        detail = printable(outcomes.detail_of(cause), MAX_DETAIL_CHARACTERS)
        text += f"{CAUSE}{type(cause).__name__}: {detail}\n{_stack_of(cause)}".rstrip()
        error = cause
    return HEADING + text[:MAX_CHARACTERS]


def _stack_of(error: BaseException) -> str:
    """Format the innermost frames of an exception, without those of the library."""
    frames = [
        (frame.f_code.co_filename, line, frame.f_code.co_name, None)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if not str(frame.f_globals.get("__name__")).startswith("clusterconsensus.")
    ]
    return _formatted(tuple(frames[-MAX_FRAMES:]))


@lru_cache(maxsize=256)  # a method may refuse calls all the time
def _formatted(frames: tuple[tuple[str, int, str, None], ...]) -> str:
    return "".join(traceback.StackSummary.from_list(frames).format()).rstrip()


class TracebackLog:
    """The log of the tracebacks that external clients do not receive. Omits recent repetitions."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()
        self._cleared_at = -math.inf

    def report(
        self, results: Iterable[object], logger: logging.LoggerAdapter[logging.Logger], now: float
    ) -> None:
        """Log the tracebacks of the errors among the results of a client's changes.

        Each distinct traceback is logged once per ``LOG_SECONDS``, up to a limit in number.
        """
        if now >= self._cleared_at + LOG_SECONDS:
            self._logged = set()
            self._cleared_at = now
        for error in results:
            if isinstance(error, ApplyError) and hasattr(error, "__notes__"):
                text = error.__notes__[0]  # the master's traceback is attached as a note
                without_causes = text.partition(CAUSE)[0]
                key = error.kind, without_causes
                if key not in self._logged and len(self._logged) < MAX_LOGGED:
                    self._logged.add(key)
                    summary = printable(str(error), MAX_DETAIL_CHARACTERS)
                    logger.warning("a client's change failed: %s\n%s", summary, text)
