"""The in-process check of a ``TransactionalState``: its bookmark must describe its data.

A *crash* is a copy of an open state's directory, which another instance opens.
"""

import shutil
from pathlib import Path

from clusterconsensus.errors import StateFailedError
from clusterconsensus.runtime.transactions.committer import call_state, stored_bookmark
from clusterconsensus.simulation.disk_states import content_of, files_in
from clusterconsensus.simulation.state_checks.apply import FoundError, Step, perform
from clusterconsensus.simulation.state_checks.findings import Finding, shown
from clusterconsensus.simulation.state_checks.result_checks import Trial
from clusterconsensus.simulation.state_checks.snapshots import take
from clusterconsensus.state import State, TransactionalState

RULE = "transactions"
ROUNDS = 3
CHANGES_PER_ROUND = 20
LARGE_BYTES = 600_000
"""About the size of a bookmark with 10,000 sessions."""

SAME_TRANSACTION = (
    "Store the bookmark in the same database as the data, and write both in one transaction, "
    "which only commit ends."
)


def check_transactions(trial: Trial) -> list[Finding]:
    """Return the warnings about a state's transactions.

    Raises:
        FoundError: a crash or a refused change would leave a wrong copy, or stop the member.
    """
    try:
        _Database(trial).check_values()
        _Database(trial).check_rollbacks()
        return _Database(trial).check_crashes()
    except StateFailedError as error:
        advice = "An exception from write_bookmark, read_bookmark or commit stops the member."
        raise FoundError(Finding(RULE, str(error), advice)) from error


class _Database:
    """A new instance of the state, which is used as a member would use it."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self._state: State = trial.fresh()
        self._database = _transactional(self._state)
        self._snapshots: dict[bytes | None, bytes] = {}
        """For each bookmark, the snapshot of the data that it describes."""

    def check_values(self) -> None:
        """Check that any bookmark is returned as it was written, and is no part of the digest."""
        self._expect(None, "in a new database")
        digests = set()
        for value in (b"7", bytes(range(256)) * (LARGE_BYTES // 256), b"\0\xff"):
            self._write(value)
            self._expect(value, "before the commit")
            self._commit()
            self._expect(value, "after the commit")
            try:
                digests.add(content_of(self._state))
            except Exception:  # the check of ``open`` and ``close`` reports it
                return
        if len(digests) > 1:
            seen = "state_digest changed when only the bookmark did"
            advice = "Leave the bookmark out of the digest, because it differs on each member."
            raise self._error(seen, advice, "state_digest")

    def check_rollbacks(self) -> None:
        """Check that no change rolls back the transaction that it shares with earlier ones."""
        for number, step in enumerate(self._trial.steps):
            mark = b"%d" % number
            self._write(mark)
            if not self._apply(step):
                return
            if stored_bookmark(self._database) != mark:
                raise self._error(
                    "apply rolled back the whole transaction, which stops the member",
                    "Give each change a savepoint, and roll back only to that.",
                    "apply",
                    self._trial.describe(step),
                )

    def check_crashes(self) -> list[Finding]:
        """Crash before, during and after commits, and compare the data with the bookmark."""
        trial = self._trial
        count = min(CHANGES_PER_ROUND, max(1, len(trial.steps) // ROUNDS))
        has_committed_itself = False
        for number in range(ROUNDS):
            for step in trial.steps[number * count : (number + 1) * count]:
                self._write(b"0")
                if not self._apply(step):
                    return []
            after_changes = self._crash()
            bookmark = b"bookmark %d" % number
            self._write(bookmark)
            before_commit = self._crash()
            self._commit()
            after_commit = self._crash()
            self._snapshots[bookmark] = take(trial, self._state, "after a commit")
            self._check_partial_commits(before_commit, after_commit, bookmark)
            has_committed_itself |= self._recover(after_changes, "after some changes") == b"0"
            self._recover(before_commit, "between write_bookmark and commit")
            self._recover(after_commit, "after commit")
        if not has_committed_itself:
            return []
        seen = "changes were committed before the member called commit, so most crashes rebuild"
        advice = "Remove the commit from apply, and let all changes share the open transaction."
        return [Finding(RULE, seen, advice, trial.where("apply"), severity="warning")]

    def _check_partial_commits(self, before: Path, after: Path, bookmark: bytes) -> None:
        """Check that a commit which has written only one of its files leaves no new bookmark."""
        for file in files_in(after):
            name = file.relative_to(after)
            if (before / name).is_file() and (before / name).read_bytes() == file.read_bytes():
                continue
            partial = self._copy(before)
            (partial / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, partial / name)
            self._recover(partial, f"during commit, which has only written {name}", only=bookmark)

    def _recover(self, directory: Path, moment: str, only: bytes | None = None) -> bytes | None:
        """Open a crash, check its data against its bookmark, and return that.

        Arguments:
            only: The one bookmark for which to check the data; by default any.
        """
        trial = self._trial
        moment = f"the process is killed {moment}"
        state = trial.loaded.factory()
        try:
            trial.scratch.open(state, directory)
            found = stored_bookmark(_transactional(state))
            if found not in self._snapshots or only not in (None, found):
                return found
            is_right = trial.is_same(take(trial, state, moment), self._snapshots[found])
        except Exception:  # a member would rebuild the state, or stop
            return None
        finally:
            trial.scratch.discard(state)
        if not is_right:
            seen = "after a crash, a bookmark was beside other data than it was written for"
            raise self._error(seen, SAME_TRANSACTION, "write_bookmark", moment)
        return found

    def _crash(self) -> Path:
        return self._copy(self._trial.scratch.directory_of(self._state))

    def _copy(self, directory: Path) -> Path:
        return Path(shutil.copytree(directory, self._trial.scratch.new_path(), symlinks=True))

    def _apply(self, step: Step) -> bool:
        """Apply a change. Return False if that would stop a member, which another check reports."""
        try:
            perform(self._state, self._trial.loaded.codec, step, is_marked=True)
        except StateFailedError, MemoryError, SystemExit:
            return False
        return True

    def _write(self, value: bytes) -> None:
        call_state(self._state, "write_bookmark", self._database.write_bookmark, value)

    def _commit(self) -> None:
        call_state(self._state, "commit", self._database.commit)

    def _expect(self, value: bytes | None, moment: str) -> None:
        if (found := stored_bookmark(self._database)) != value:
            seen = f"read_bookmark returned {shown(found)} instead of {shown(value)} {moment}"
            advice = "Return the latest value of write_bookmark, through the open transaction."
            raise self._error(seen, advice, "read_bookmark")

    def _error(self, seen: str, advice: str, method: str, moment: str = "") -> FoundError:
        return FoundError(Finding(RULE, seen, advice, self._trial.where(method), moment))


def _transactional(state: object) -> TransactionalState:
    assert isinstance(state, TransactionalState)
    return state
