"""In-process checks of ``snapshot`` and ``install``.

The reference is a state that applied all changes without any snapshot. Snapshots taken at several
points are installed into an empty state and into one with a different history. Both must then
return the same results as the reference.

As on a real member, a lazy snapshot may be iterated later in another thread, and ``install`` runs
in another thread with a reader that only has ``read``.
"""

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from clusterconsensus.simulation.disk_states import commit
from clusterconsensus.simulation.state_checks.apply import (
    Answer,
    FoundError,
    Step,
    first_difference,
)
from clusterconsensus.simulation.state_checks.findings import Finding, shown
from clusterconsensus.simulation.state_checks.result_checks import Trial
from clusterconsensus.state import State, TransactionalState
from clusterconsensus.util.streams import install_snapshot

THREAD = "clusterconsensus-states"

EXACTLY = (
    "snapshot must save, and install must restore, every attribute that apply reads or writes."
)
CLEARS = (
    "install must replace the state, not add to it. Assign new collections or clear the old "
    "ones, including those that are empty in the snapshot."
)


OWN_COPY = (
    "In snapshot, copy the data that apply modifies (dict.copy(), list(...)) and return a "
    "generator over the copy, or return bytes. snapshot itself must not contain yield, because "
    "it would then not run until the first chunk is requested."
)


def elsewhere[ResultT](function: Callable[[], ResultT]) -> ResultT:
    """Call a function in another thread, and return its result or raise its exception."""
    with ThreadPoolExecutor(1, THREAD) as thread:
        return thread.submit(function).result()


def take(trial: Trial, state: State, moment: str) -> bytes:
    """Take a snapshot, and join its chunks immediately.

    Raises:
        FoundError: ``snapshot`` raised, or returned neither bytes nor chunks of bytes.
    """
    return gather(trial, begin(trial, state, moment), moment)


def begin(trial: Trial, state: State, moment: str) -> bytes | Iterable[object]:
    """Call ``snapshot``, and return its result without iterating over it.

    Raises:
        FoundError: ``snapshot`` raised, or returned neither bytes nor an iterable.
    """
    try:
        commit(state)
        snapshot: object = state.snapshot()
    except Exception as error:
        raise FoundError(
            Finding(
                "snapshot",
                f"snapshot raised {type(error).__name__}: {error}",
                "snapshot must not fail. It can be called at any time, even on an empty state.",
                trial.where("snapshot"),
                moment,
            )
        ) from error
    if isinstance(snapshot, bytes):
        return snapshot
    if isinstance(snapshot, Iterable) and not isinstance(snapshot, str | bytearray | memoryview):
        return snapshot
    name = type(snapshot).__name__
    how = ".encode()" if isinstance(snapshot, str) else ""
    raise FoundError(
        Finding(
            "snapshot",
            f"snapshot returned {shown(snapshot)}, a {name}, instead of bytes or an iterable of "
            "bytes",
            f"Return bytes: {f'the str with {how}' if how else 'bytes(...), or an encoding'}.",
            trial.where("snapshot"),
            moment,
        )
    )


def gather(trial: Trial, snapshot: bytes | Iterable[object], moment: str) -> bytes:
    """Join the chunks of a snapshot.

    Raises:
        FoundError: a chunk is not bytes, or producing it raised.
    """
    if isinstance(snapshot, bytes):
        return snapshot
    chunks: list[bytes] = []
    try:
        for chunk in snapshot:
            if not isinstance(chunk, bytes):
                raise FoundError(
                    Finding(
                        "snapshot",
                        f"chunk {len(chunks)} of a snapshot is {shown(chunk)}, a "
                        f"{type(chunk).__name__}, instead of bytes",
                        "Each chunk must be bytes. Chunks are concatenated without separators.",
                        trial.where("snapshot"),
                        moment,
                    )
                )
            chunks.append(chunk)
    except Exception as error:
        if isinstance(error, FoundError):
            raise
        raise FoundError(
            Finding(
                "snapshot",
                f"iterating over the snapshot raised {type(error).__name__}: {error}, after "
                f"{len(chunks)} chunks",
                f"The iteration must not fail. {OWN_COPY}",
                trial.where("snapshot"),
                moment,
            )
        ) from error
    return b"".join(chunks)


def put(trial: Trial, state: State, snapshot: bytes, moment: str) -> None:
    """Install a snapshot, in another thread.

    Raises:
        FoundError: ``install`` raised.
    """

    def install() -> None:
        install_snapshot(state.install, snapshot)
        commit(state)

    try:
        commit(state)
        elsewhere(install)
    except Exception as error:
        raise FoundError(
            Finding(
                "install",
                f"install raised {type(error).__name__}: {error}",
                "install must accept every snapshot, including that of an empty state. It runs "
                "in another thread and receives a binary file that cannot seek: snapshot.read() "
                "returns everything, snapshot.read(1000) up to 1000 bytes.",
                trial.where("install"),
                moment,
            )
        ) from error


def check_snapshot(trial: Trial, answers: list[Answer]) -> list[Finding]:
    """Check that taking a snapshot does not change the state.

    Raises:
        FoundError: taking a snapshot failed.
    """
    state = trial.fresh()
    every = max(1, len(trial.steps) // 10)
    after: list[Answer] = []
    for begin in range(0, len(trial.steps) + 1, every):
        moment = _moment(trial, begin)
        first, second = take(trial, state, moment), take(trial, state, moment)
        if not trial.is_same(first, second):
            return [
                Finding(
                    "snapshot",
                    f"two snapshots in a row differ: {shown(first)} and {shown(second)}",
                    "snapshot must only read the state: it must not count calls, read a clock or "
                    "remove items.",
                    trial.where("snapshot"),
                    moment,
                )
            ]
        after += trial.run(state, trial.steps[begin : begin + every])
    index = first_difference(answers, after)
    if index is None:
        return []
    advice = (
        "snapshot must not alter the state: look for pop, clear, an in-place sort, or an iterator "
        "that it consumes."
    )
    example: object = state
    if isinstance(example, TransactionalState):
        advice += " A commit precedes each snapshot, so apply must read only in its transaction."
    return [
        Finding(
            "snapshot",
            f"the state returned {after[index].shown} after snapshots were taken, but "
            f"{answers[index].shown} without them",
            advice,
            trial.where("snapshot"),
            trial.describe(trial.steps[index]),
        )
    ]


def check_install(trial: Trial, answers: list[Answer]) -> list[Finding]:
    """Check that a snapshot restores the exact state, into an empty or a used instance.

    Raises:
        FoundError: ``snapshot`` or ``install`` raised.
    """
    count = len(trial.steps)
    cuts = sorted({0, count // 4, count // 2, 3 * count // 4})
    source, done = trial.fresh(), 0
    into_empty: list[Finding] = []
    into_used: list[Finding] = []
    for cut in cuts:
        trial.run(source, trial.steps[done:cut])
        done = cut
        snapshot = take(trial, source, _moment(trial, cut))
        empty, used = trial.fresh(), trial.fresh()
        trial.run(used, trial.foreign)
        if not into_empty:
            into_empty = _compare(trial, answers, snapshot, cut, empty, "an empty state")
        if not into_used:
            other = f"a state with another history ({len(trial.foreign)} other changes)"
            into_used = _compare(trial, answers, snapshot, cut, used, other)
    # A failure with an empty state would repeat with a used one, so report it only once.
    return into_empty or into_used


def check_chunks(trial: Trial, answers: list[Answer]) -> list[Finding] | None:
    """Check that a lazy snapshot is isolated from the state.

    Chunks produced later in another thread must reflect the state when ``snapshot`` was called, and
    producing them must not affect later results.

    Returns:
        The findings, or None if all snapshots are plain bytes.

    Raises:
        FoundError: ``snapshot`` raised.
    """
    count = len(trial.steps)
    lazy = False
    for cut in sorted({count // 4, count // 2, 3 * count // 4}):
        for early in (0, 1):
            state = trial.fresh()
            before = trial.run(state, trial.steps[:cut])
            moment = _moment(trial, cut)
            at_once = take(trial, state, moment)
            snapshot = begin(trial, state, moment)
            if isinstance(snapshot, bytes):
                break
            lazy = True
            later = (cut + count + 1) // 2
            moment += (
                f"; {early or 'no'} chunk is produced then, the rest {later - cut} changes later"
            )
            meanwhile = trial.steps[cut:later]

            def go_on(state: State = state, steps: list[Step] = meanwhile) -> list[Answer]:
                return trial.run(state, steps)

            late, after = _gather_late(trial, snapshot, early, go_on, moment)
            results = before + after + trial.run(state, trial.steps[later:])
            index = first_difference(answers, results)
            if not trial.is_same(late, at_once):
                seen = (
                    f"the snapshot is {shown(at_once)} if read immediately, but {shown(late)} if "
                    "read while apply continues"
                )
            elif index is not None:
                seen = (
                    f"the state returned {results[index].shown} after a lazy snapshot, but "
                    f"{answers[index].shown} without one"
                )
            else:
                continue
            return [Finding("snapshot", seen, OWN_COPY, trial.where("snapshot"), moment)]
    return [] if lazy else None


def _gather_late(
    trial: Trial,
    snapshot: Iterable[object],
    early: int,
    go_on: Callable[[], list[Answer]],
    moment: str,
) -> tuple[bytes, list[Answer]]:
    """Read a snapshot in another thread, pausing after ``early`` chunks while ``go_on`` runs in
    this thread. Return the snapshot and the result of ``go_on``.
    """
    reached, may_end = threading.Event(), threading.Event()

    def halting() -> Iterable[object]:
        if not early:
            reached.set()
            may_end.wait()
        for number, chunk in enumerate(snapshot, 1):
            yield chunk
            if number == early:
                reached.set()
                may_end.wait()

    with ThreadPoolExecutor(1, THREAD) as thread:
        gathered = thread.submit(gather, trial, halting(), moment)
        gathered.add_done_callback(lambda _: reached.set())
        try:
            reached.wait()
            answers = go_on()
        finally:
            may_end.set()
    return gathered.result(), answers


def _compare(
    trial: Trial, answers: list[Answer], snapshot: bytes, cut: int, state: State, into: str
) -> list[Finding]:
    advice = EXACTLY if into == "an empty state" else CLEARS
    moment = f"{_moment(trial, cut)}, the snapshot is installed into {into}"
    put(trial, state, snapshot, moment)
    again = take(trial, state, moment)
    after = trial.run(state, trial.steps[cut:])
    index = first_difference(answers[cut:], after)
    if index is not None:
        return [
            Finding(
                "install",
                f"the restored state returned {after[index].shown}, but the original returned "
                f"{answers[cut + index].shown}",
                advice,
                trial.where("install"),
                f"{moment}; then {trial.describe(trial.steps[cut + index])}",
            )
        ]
    if trial.is_same(again, snapshot):
        return []
    only_order = sorted(again) == sorted(snapshot)
    return [
        Finding(
            "install",
            f"the snapshot was {shown(snapshot)}, but the restored state's snapshot is "
            f"{shown(again)}"
            + (": the same bytes in another order; all results were equal" if only_order else ""),
            "Sort the collections that snapshot iterates over, so that equal states give equal "
            "bytes."
            if only_order
            else advice,
            trial.where("snapshot" if only_order else "install"),
            moment,
            "warning" if only_order else "error",
        )
    ]


def _moment(trial: Trial, cut: int) -> str:
    if cut == 0:
        return "before the first change"
    return f"after {trial.describe(trial.steps[cut - 1])}"
