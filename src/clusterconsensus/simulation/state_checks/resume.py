"""The in-process check of ``open`` and ``close``, which only a ``DiskState`` has."""

from clusterconsensus.errors import SettingsError
from clusterconsensus.simulation.disk_states import commit
from clusterconsensus.simulation.state_checks.apply import Answer, FoundError, first_difference
from clusterconsensus.simulation.state_checks.findings import Finding
from clusterconsensus.simulation.state_checks.result_checks import Trial
from clusterconsensus.simulation.state_checks.snapshots import elsewhere, take
from clusterconsensus.state import State, check_digest

EVERYTHING = (
    "close must write all data that is only in memory to the files, and open must load it. open "
    "must not reset or add to existing files."
)


def check_resume(trial: Trial, answers: list[Answer]) -> list[Finding]:
    """Check that a new instance continues exactly where a closed one has stopped.

    Raises:
        FoundError: a method raised.
    """
    count = len(trial.steps)
    state, done = trial.fresh(), 0
    try:
        check_digest(state)
    except SettingsError as error:
        advice = "state_digest must work on an empty state too."
        return [Finding("resume", str(error), advice, trial.where("state_digest"))]
    for end in sorted({count // 4, count // 2, 3 * count // 4, count}):
        moment = f"after {done} changes, the state is closed, and a new one is opened on its files"
        before = take(trial, state, moment)
        state = _reopened(trial, state, moment)
        is_same = trial.is_same(before, take(trial, state, moment))
        after = trial.run(state, trial.steps[done:end])
        if (index := first_difference(answers[done:end], after)) is not None:
            seen = (
                f"the resumed state returned {after[index].shown}, but the original returned "
                f"{answers[done + index].shown}"
            )
            moment += f"; then {trial.describe(trial.steps[done + index])}"
            return [Finding("resume", seen, EVERYTHING, trial.where("open"), moment)]
        if not is_same:
            seen = "the resumed state has other contents than the closed one"
            return [Finding("resume", seen, EVERYTHING, trial.where("open"), moment)]
        done = end
    return []


def _reopened(trial: Trial, state: State, moment: str) -> State:
    """Close a state, and open a new one on its files. Like a member, do both in another thread."""
    directory, new = trial.scratch.directory_of(state), trial.loaded.factory()
    method = "close"
    try:
        commit(state)
        elsewhere(lambda: trial.scratch.close(state))
        method = "open"
        return elsewhere(lambda: trial.scratch.open(new, directory))
    except Exception as error:
        raise FoundError(
            Finding(
                "resume",
                f"{method} raised {type(error).__name__}: {error}",
                "open must accept the files that close has left, and both must work in any "
                "thread. Otherwise every start rebuilds the state.",
                trial.where(method),
                moment,
            )
        ) from error
