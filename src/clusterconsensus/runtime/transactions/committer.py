"""Commits the database of a ``TransactionalState``, with a bookmark that describes it.

Before each change, a *mark* replaces the bookmark. Only the member's own commit, between two
entries, writes a bookmark again. So whatever else commits, the database never holds a bookmark
beside changes that the bookmark does not cover.

Each mark is a new number, and another one follows each change. So while the database holds the
latest mark, no finished change has been rolled back.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any, cast

from clusterconsensus.calls.outcomes import detail_of
from clusterconsensus.errors import StateFailedError
from clusterconsensus.state import Context, State, TransactionalState
from clusterconsensus.util.printable import LONGEST_ERROR, printable

COMMIT_SECONDS = 0.25
"""The interval between commits, and so the work that a member repeats after a crash."""

BOOKMARK_BYTES_PER_SECOND = 2 * 1024 * 1024
"""A bookmark holds all sessions. This rate lengthens the interval if there are very many."""

SMALL_BOOKMARK_BYTES = 32 * 1024
"""A bookmark of up to this size is part of every commit that a read causes."""

READ_BOOKMARK_BYTES_PER_SECOND = 8 * 1024 * 1024
"""The rate at which reads may cause larger bookmarks. Their other commits have only a mark."""


def call_state[T](state: object, name: str, method: Callable[..., T], *arguments: object) -> T:
    """Call the state's method ``name``, and raise ``StateFailedError`` if it fails."""
    try:
        return method(*arguments)
    # SystemExit and KeyboardInterrupt would silently end a worker thread.
    except (Exception, SystemExit, KeyboardInterrupt) as error:
        detail = printable(f"{type(error).__name__}: {detail_of(error)}", LONGEST_ERROR)
        raise StateFailedError(f"{type(state).__name__}.{name} raised {detail}") from error


def stored_bookmark(state: TransactionalState) -> bytes | None:
    """Return the state's bookmark as bytes, although its database may return a buffer."""

    def read() -> bytes | None:
        found = state.read_bookmark()
        return None if found is None else bytes(memoryview(found))

    return call_state(state, "read_bookmark", read)


class Committer:
    """The transactions of one state.

    Each method may raise ``StateFailedError``. Acknowledged changes may then be lost, so nothing is
    applied or bookmarked until an install has replaced the data.

    No transaction stays open when the state passes to another thread, because some databases must
    end a transaction in the thread that began it.
    """

    def __init__(self, state: TransactionalState, clock: Callable[[], float]) -> None:
        self._state = state
        self._apply = cast(State, state).apply
        self._clock = clock
        self._make_bookmark: Callable[[], bytes | None] | None = None
        """Describes what is applied, if a start could resume there. None unless the member runs."""
        self._numbers = itertools.count(1)
        self._written: bytes | None = None
        """The latest bookmark or mark; None if none has been written."""
        self._bookmarked_seq = 0
        """The sequence of the latest regular commit; 0 once a mark has replaced its bookmark."""
        self._next_read_bookmark_at = 0.0
        self.due_at = 0.0
        """The earliest time for the next regular commit."""
        self.has_changes = False
        """Whether the member has changed the data since its last commit."""
        self.failure: StateFailedError | None = None

    def start(self, make_bookmark: Callable[[], bytes | None]) -> None:
        """Commit bookmarks from now on, the first one at once."""
        self._make_bookmark = make_bookmark
        self._bookmarked_seq = 0
        self.due_at = 0.0

    def stop(self) -> None:
        """End the transaction, before a worker closes the state."""
        was_running = self._make_bookmark is not None
        self._make_bookmark = None
        if was_running or self.has_changes:
            try:
                self._check_transaction()
            finally:
                self._write(b"0")  # a mark that the next run cannot mistake for one of its own
                self._commit()

    # -- changes

    def mark(self) -> None:
        """Invalidate the bookmark, because the data is about to change."""
        self._check_transaction()
        # A replay has no regular commits, and must not become one huge transaction.
        if self._make_bookmark is None and self.has_changes and self._clock() >= self.due_at:
            self._commit()
            self.due_at = self._clock() + COMMIT_SECONDS
        self._write_mark()
        self.has_changes = True

    def apply(self, change: Any, context: Context) -> Any:
        """Apply a change, and check that it has undone no writes but its own."""
        earlier = self._written
        self.mark()
        try:
            result = self._apply(change, context)
        except StateFailedError as error:
            self.failure = error
            raise
        except MemoryError:
            raise
        except Exception:
            self._check_change(earlier)
            raise
        self._check_change(earlier)
        return result

    def _check_change(self, earlier: bytes | None) -> None:
        """Check the mark after a change. ``earlier`` is the value that this mark has replaced."""
        found = self._read()
        if found == self._written:
            self._write_mark()  # the change may have committed its first mark, and written more
        elif earlier is None or found == earlier:
            # Only this change was rolled back. That may have restored a bookmark, which does not
            # cover what the change has written afterwards.
            self.commit_mark()
        else:
            raise self._rolled_back()

    def _check_transaction(self) -> None:
        """Raise if changes have been lost since the member's last commit."""
        if self.failure is not None:
            raise StateFailedError(str(self.failure)) from self.failure.__cause__
        if self.has_changes and self._read() != self._written:
            raise self._rolled_back()

    def _rolled_back(self) -> StateFailedError:
        self.failure = StateFailedError(
            f"{type(self._state).__name__} has rolled back earlier changes too, or its "
            "read_bookmark did not return the latest value. Give each change a savepoint, and roll "
            "back only to that"
        )
        return self.failure

    # -- commits

    def lacks_bookmark(self, seq: int) -> bool:
        """Return whether a regular commit is needed, if ``seq`` is the last applied entry."""
        return seq != self._bookmarked_seq or self.has_changes

    def commit(self, seq: int) -> None:
        """Commit with a bookmark, if there is one. ``seq`` must be applied, and nothing later."""
        self._check_transaction()
        if not self.lacks_bookmark(seq):
            return
        bookmark = None if self._make_bookmark is None else self._make_bookmark()
        size_bytes = 0
        if bookmark is not None:
            self._write(bookmark)
            size_bytes = len(bookmark)
        self._commit()
        self._bookmarked_seq = seq
        now = self._clock()
        self.due_at = now + max(COMMIT_SECONDS, size_bytes / BOOKMARK_BYTES_PER_SECOND)
        if size_bytes > SMALL_BOOKMARK_BYTES:
            self._next_read_bookmark_at = now + size_bytes / READ_BOOKMARK_BYTES_PER_SECOND

    def commit_for_read(self, seq: int) -> None:
        """Make all changes visible to every connection. No entry may be partly applied."""
        self._check_transaction()
        if not self.has_changes:
            return
        if self._clock() >= self._next_read_bookmark_at:
            self.commit(seq)
        else:
            self._commit()

    def commit_mark(self) -> None:
        """Commit without a bookmark, so that a crash before the next one causes a rebuild."""
        self._write_mark()
        self._commit()

    @contextlib.contextmanager
    def replacing_data(self) -> Iterator[None]:
        """Commit what an ``install`` in the block has written, in the same thread."""
        try:
            yield
        except Exception:
            with contextlib.suppress(StateFailedError):  # the first error is the one to report
                self.commit_mark()
            raise
        self.failure = None
        self.commit_mark()

    # -- calls of the state

    def _write_mark(self) -> None:
        self._bookmarked_seq = 0
        self._write(b"%d" % next(self._numbers))

    def _write(self, value: bytes) -> None:
        self._written = value
        self._guarded(call_state, "write_bookmark", self._state.write_bookmark, value)

    def _read(self) -> bytes | None:
        return self._guarded(stored_bookmark)

    def _commit(self) -> None:
        self.has_changes = False
        self._guarded(call_state, "commit", self._state.commit)

    def _guarded[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call ``function`` with the state, and remember a failure."""
        try:
            return function(self._state, *arguments)
        except StateFailedError as error:
            self.failure = self.failure or error
            raise
