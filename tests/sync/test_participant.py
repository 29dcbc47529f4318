"""The blocking participant with threads, signals and event loops."""

import asyncio
import math
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import FrameType

import pytest

from clusterconsensus import (
    BlockingCallError,
    Committed,
    ConsensusError,
    DirectoryInUseError,
    EventHandler,
    LostMaster,
    NoMasterError,
    ParticipantClosedError,
    SettingsError,
    StoragePoisonedError,
)
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.sync import LoopThread
from tests.participant.helpers import FaultyFiles, Ports
from tests.sync.helpers import Background, founded, make, until

THREADS = 64


_earlier_threads: set[threading.Thread] = set()


@pytest.fixture(autouse=True)
def _note_earlier_threads() -> None:
    _earlier_threads.clear()
    _earlier_threads.update(threading.enumerate())


def loop_threads() -> list[threading.Thread]:
    """Return the running loop threads that the current test started."""
    started = set(threading.enumerate()) - _earlier_threads
    return [each for each in started if each.name == "clusterconsensus-loop"]


def thread_of(participant) -> int:
    """Return the id of a participant's loop thread, which an earlier test may have started."""
    return participant.read(lambda _: threading.get_ident())


@pytest.mark.slow
def test_three_members_in_one_loop_serve_many_threads(tmp_path: Path) -> None:
    ports = Ports()
    a, b, c = members = [make(tmp_path, ports, name) for name in "abc"]
    for member in members:
        member.start()
    try:
        a.init_master()
        assert a.is_master
        a.add_participant(b.member)
        c.join(a.member.address)
        assert b.wait_for_master() == b.current_master == a.member
        assert b.has_master
        assert not b.is_master
        assert thread_of(a) == thread_of(b) == thread_of(c)

        callers = [Background(members[i % 3].submit, ["x", 1]) for i in range(THREADS)]
        assert {caller.outcome() for caller in callers} == set(range(1, THREADS + 1))
        assert b.submit_all([["x", 1], ["y", 5]]) == [THREADS + 1, 5]
        assert c.read(lambda book: book.items["x"]) == THREADS + 1
        assert c.ping_master() > 0

        b.transfer_master("c")
        assert c.is_master
        a.remove_participant("b")
        assert [seat.id for seat in a.status().members] == ["a", "c"]
        assert c.snapshot().sequence > 0
    finally:
        for member in members:
            member.close()
        ports.close()
    assert loop_threads() == []


def test_submits_from_many_threads_are_batched(tmp_path: Path) -> None:
    disk = FaultyFiles()
    with founded(tmp_path, environment=Environment(files=disk)) as participant:
        participant.submit(["x", 1])
        before = participant.status().last_sequence
        disk.go.clear()
        callers = [Background(participant.submit, ["x", 1]) for _ in range(THREADS)]
        until(lambda: participant.status().pending_changes == THREADS)
        disk.go.set()
        assert sorted(caller.outcome() for caller in callers) == list(range(2, THREADS + 2))  # type: ignore[type-var]
        # Changes that arrive while the disk is busy are batched into one entry.
        assert participant.status().last_sequence - before < THREADS / 4


def test_participant_can_use_separate_loop_thread(tmp_path: Path) -> None:
    with founded(tmp_path / "1") as one, founded(tmp_path / "2", loop_thread=LoopThread()) as other:
        assert thread_of(one) != thread_of(other)
    assert loop_threads() == []


# -- event loops


def test_blocking_call_inside_event_loop_raises(tmp_path: Path) -> None:
    with founded(tmp_path) as participant:

        async def call(function: Callable[..., object], *arguments: object) -> None:
            with pytest.raises(BlockingCallError, match=r"use clusterconsensus\.Participant"):
                function(*arguments)

        asyncio.run(call(participant.submit, ["x", 1]))
        asyncio.run(call(participant.close))
        asyncio.run(call(participant.start))
        with pytest.raises(BlockingCallError):  # the query runs in the loop
            participant.read(lambda book: participant.submit(["x", 1]))
        assert participant.submit(["x", 1]) == 1


def test_error_of_a_blocking_read_in_on_commit_names_the_state(tmp_path: Path) -> None:
    seen = []

    class Handler(EventHandler):
        def on_commit(self, sequence, changes, results):
            with pytest.raises(BlockingCallError, match=r"on_commit, use participant\.state"):
                participant.read(lambda book: book.items["x"])
            seen.append(participant.state.items["x"])

    with founded(tmp_path, event_handler=Handler()) as participant:
        participant.submit(["x", 5])
    assert seen == [5]


def test_the_event_handler_is_called_in_the_loop_thread(tmp_path: Path) -> None:
    class Handler(EventHandler):
        def __init__(self) -> None:
            self.threads: list[str] = []

        def on_become_master(self) -> None:
            self.threads.append(threading.current_thread().name)

    handler = Handler()
    with founded(tmp_path, event_handler=handler):
        assert handler.threads == ["clusterconsensus-loop"]


# -- events


def test_events_arrive_until_the_participant_closes(tmp_path: Path) -> None:
    with founded(tmp_path) as participant:
        events = participant.events(commits=True)
        reader = Background(list, events)
        ended = participant.events()
        ended.close()
        assert list(ended) == []
        participant.submit(["x", 1])
    received = reader.outcome()
    assert isinstance(received, list)
    committed, lost = received
    assert isinstance(committed, Committed)
    assert committed.changes == [["x", 1]]
    assert isinstance(lost, LostMaster)
    assert list(events) == []


def test_abandoned_event_stream_is_unsubscribed(tmp_path: Path) -> None:
    with founded(tmp_path) as participant:

        def read_one() -> None:
            for _ in participant.events(commits=True):
                break

        streams = participant._async._publisher._streams
        readers = [Background(read_one) for _ in range(3)]
        until(lambda: len(streams) == 3)
        participant.submit(["x", 1])
        for reader in readers:
            reader.outcome()
        until(lambda: not streams)


# -- the end


def test_close_wakes_all_waiting_threads(tmp_path: Path) -> None:
    ports = Ports()
    alone = make(tmp_path, ports)
    ports.close()
    with alone:
        waiting = [
            Background(alone.submit, ["x", 1]),
            Background(alone.wait_for_master),
            Background(alone.read, lambda book: book.items),
            Background(alone.wait_closed),
        ]
        until(lambda: alone.status().pending_changes)
        closers = [Background(alone.close) for _ in range(3)]
    submitted, sought, asked, closed = (caller.outcome() for caller in waiting)
    assert [closer.outcome() for closer in closers] == [None, None, None]
    assert isinstance(submitted, ParticipantClosedError)
    assert isinstance(sought, ParticipantClosedError)
    assert isinstance(asked, ParticipantClosedError)
    assert closed is None


def test_calls_before_start_and_after_close_raise(tmp_path: Path) -> None:
    ports = Ports()
    with pytest.raises(SettingsError):
        make(tmp_path, ports, cluster="not a name")
    participant = make(tmp_path, ports)
    with pytest.raises(ParticipantClosedError, match="not started"):
        participant.submit(["x", 1])
    assert not participant.is_master
    with participant:
        with pytest.raises(ParticipantClosedError, match="started once"):
            participant.start()
        twice = make(tmp_path, ports)
        with pytest.raises(DirectoryInUseError):
            twice.start()
        with pytest.raises(NoMasterError):
            participant.wait_for_master(0)
    twice.start()  # the directory is free now
    twice.close()
    ports.close()
    for call in (participant.events, participant.start, lambda: participant.submit(["x", 1])):
        with pytest.raises(ParticipantClosedError):
            call()
    assert participant.status().member == participant.member
    participant.wait_closed()
    participant.close()
    assert loop_threads() == []


def test_storage_failure_is_raised_when_with_block_exits(tmp_path: Path) -> None:
    disk = FaultyFiles()

    def live() -> None:
        with founded(tmp_path, environment=Environment(files=disk)) as participant:
            disk.failing = True
            with pytest.raises(ConsensusError):
                participant.submit(["x", 1])

    with pytest.raises(StoragePoisonedError):
        live()
    assert loop_threads() == []


# -- signals


class Interruption(BaseException):
    """What a signal handler raises here: as KeyboardInterrupt, but it does not end the tests."""


@pytest.fixture
def interrupt() -> Iterator[Callable[..., None]]:
    """Interrupts the main thread as soon as a condition is true, and does something just before."""
    todo: list[Callable[[], object]] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        todo.pop()()
        raise Interruption

    def wait(condition: Callable[[], object]) -> None:
        until(condition)
        signal.pthread_kill(main, signal.SIGUSR1)

    def interrupt(when: Callable[[], object], and_do: Callable[[], object] = int) -> None:
        todo.append(and_do)
        Background(wait, when)

    before = signal.signal(signal.SIGUSR1, on_signal)
    main = threading.get_ident()
    yield interrupt
    signal.signal(signal.SIGUSR1, before)


def test_interrupted_submit_is_still_applied(
    tmp_path: Path, interrupt: Callable[..., None]
) -> None:
    disk = FaultyFiles()
    with founded(tmp_path, environment=Environment(files=disk)) as participant:
        disk.go.clear()
        interrupt(lambda: participant.status().pending_changes == 1)
        with pytest.raises(Interruption):
            participant.submit(["x", 1])
        disk.go.set()
        assert participant.submit(["x", 1]) == 2


def test_interrupt_during_loop_wakeup_does_not_lose_the_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with founded(tmp_path) as participant:
        calls = participant._bridge._calls
        assert calls is not None
        wake = calls._wake

        def interrupted() -> None:
            monkeypatch.setattr(calls, "_wake", wake)
            raise Interruption

        monkeypatch.setattr(calls, "_wake", interrupted)
        with pytest.raises(Interruption):
            participant.submit(["x", 1])
        assert participant.submit(["x", 1]) == 2


def test_an_interrupted_reader_loses_no_event(
    tmp_path: Path, interrupt: Callable[..., None]
) -> None:
    with founded(tmp_path) as participant:
        events = participant.events(commits=True)
        interrupt(lambda: events._reading.locked())
        with pytest.raises(Interruption):
            next(events)
        participant.submit(["x", 1])
        participant.submit(["x", 2])
        reported = [next(events), next(events)]
        assert [event.changes for event in reported if isinstance(event, Committed)] == [
            [["x", 1]],
            [["x", 2]],
        ]


def test_interrupted_start_releases_thread_and_directory(
    tmp_path: Path, interrupt: Callable[..., None]
) -> None:
    ports = Ports()
    disk = FaultyFiles()
    disk.go.clear()
    participant = make(tmp_path, ports, environment=Environment(files=disk))
    interrupt(lambda: disk.syncs, and_do=disk.go.set)
    with pytest.raises(Interruption):
        participant.start()
    assert loop_threads() == []
    with make(tmp_path, ports) as again:
        again.init_master()
    ports.close()


def test_call_with_wrong_arguments_raises_type_error(tmp_path: Path) -> None:
    with founded(tmp_path) as participant:
        with pytest.raises(TypeError):
            participant._bridge.call(participant._async.submit)  # type: ignore[arg-type]
        assert participant.submit(["x", 1]) == 1


def test_event_stream_times_out_and_stays_open(tmp_path):
    with founded(tmp_path) as participant:
        events = participant.events(commits=True)
        with pytest.raises(TimeoutError):
            events.next(timeout=0.01)
        participant.submit(["x", 1])
        assert next(events).changes == [["x", 1]]


# -- a directory that is in use


def test_start_waits_for_the_directory_until_it_is_free_or_closed(tmp_path, caplog):
    caplog.set_level("INFO")
    with closing(Ports()) as ports:
        new, closed = (make(tmp_path, ports, directory_timeout=math.inf) for _ in range(2))
        with founded(tmp_path) as old:
            starting, abandoned = Background(new.start), Background(closed.start)
            until(lambda: caplog.text.count("waiting up to") == 2)
            closed.close()
            assert isinstance(abandoned.outcome(), ParticipantClosedError)
            old.submit(["x", 1])
        with closing(new):
            assert starting.outcome() is None
            assert new.submit(["x", 1]) == 2


def test_close_is_harmless_after_the_directory_wait_timed_out(tmp_path):
    with closing(Ports()) as ports, founded(tmp_path):
        with pytest.raises(SettingsError, match="directory_timeout"):
            make(tmp_path, ports, directory_timeout=math.nan)
        late = make(tmp_path, ports, directory_timeout=0.05, loop_thread=LoopThread())
        with pytest.raises(DirectoryInUseError):
            late.start()
        late.close()
    assert loop_threads() == []
