"""The participant's lifecycle: argument validation, start, close, bootstrap and restart."""

import asyncio
import os
import re
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import pytest

from clusterconsensus import (
    DirectoryInUseError,
    DirectoryNotEmptyError,
    Member,
    NoMasterError,
    Outcome,
    Participant,
    ParticipantClosedError,
    Receiver,
    Role,
    Settings,
    SettingsError,
    TcpTransport,
    TransportError,
    WrongDirectoryError,
)
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.consensus.messages import Identify, Message
from clusterconsensus.runtime import startup
from clusterconsensus.settings import MIB
from clusterconsensus.storage.files import FileLock, RealFiles
from clusterconsensus.storage.identity import open_directory
from clusterconsensus.storage.journal import Journal
from clusterconsensus.transport.envelope import decode_message
from tests.participant.helpers import FAST, Book, Ports, cluster, error_of, run
from tests.support.patience import until


def made(**changed: Any) -> Participant[Book]:
    parts: dict[str, Any] = {
        "cluster": "shop",
        "member": Member("a", "127.0.0.1:7001"),
        "state": Book(),
        "directory": "/nowhere",
        "transport": TcpTransport("127.0.0.1:7001"),
    }
    return Participant(**(parts | changed))


@pytest.mark.parametrize("name", ["", "a b", "x" * 65, "a/b", "a@b", "\u00e4", "a\n"])
def test_invalid_cluster_or_member_name_is_rejected(name: str) -> None:
    with pytest.raises(SettingsError, match="is not 1 to 64"):
        made(cluster=name)
    with pytest.raises(SettingsError, match="is not 1 to 64"):
        made(member=Member(name, "127.0.0.1:7001"))


def test_participant_defines_its_own_aenter_for_type_inference() -> None:
    """Some type checkers resolve ``Self`` to the class that defines the method."""
    assert "__aenter__" in vars(Participant)


def test_valid_names_are_accepted() -> None:
    assert made(cluster="A.b_c-9" + "x" * 57, member=Member("0", "127.0.0.1:1")).member.id == "0"


@pytest.mark.parametrize("method", ["apply", "snapshot", "install"])
def test_state_missing_required_method_is_rejected(method: str) -> None:
    class Odd:
        pass

    state = Odd()
    for name in {"apply", "snapshot", "install"} - {method}:
        setattr(state, name, print)
    with pytest.raises(SettingsError, match=f"Odd has no method '{method}'"):
        made(state=state)


@pytest.mark.parametrize(
    ("argument", "given"),
    [("state", Book), ("codec", MsgpackCodec), ("settings", Settings), ("transport", TcpTransport)],
)
def test_class_passed_instead_of_instance_is_rejected(argument: str, given: Any) -> None:
    with pytest.raises(SettingsError, match=rf"is the class \w+ and .*{argument}=\w+\(\)"):
        made(**{argument: given})


@pytest.mark.parametrize(
    ("changed", "told"),
    [
        ({"transport": "tcp"}, "the transport 'tcp' is invalid: it has no method 'send'"),
        ({"settings": {}}, "the settings {} is invalid"),
        ({"codec": "json"}, "the codec 'json' is invalid"),
        ({"directory": None}, "the path of the member's directory must be a string or a Path"),
    ],
)
def test_argument_of_wrong_type_is_named_in_error(changed: dict[str, Any], told: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(told)):
        made(**changed)


def test_state_method_with_wrong_signature_is_rejected() -> None:
    class Forgetful(Book):
        def install(self) -> None:  # type: ignore[override]
            ...

    with pytest.raises(SettingsError, match=r"install takes \(\), and is called with \(snap"):
        made(state=Forgetful())


def test_class_with_classmethods_is_accepted_as_state() -> None:
    class Single:
        @classmethod
        def apply(cls, change: Any, context: Any) -> None: ...

        @classmethod
        def snapshot(cls) -> bytes:
            return b""

        @classmethod
        def install(cls, snapshot: Any) -> None: ...

    assert made(state=Single).state is Single


def test_state_with_async_apply_is_rejected() -> None:
    class Waits(Book):
        async def apply(self, change: Any, context: Any) -> Any: ...

    with pytest.raises(SettingsError, match=r"Waits.apply is an 'async def'"):
        made(state=Waits())


def test_invalid_settings_are_rejected_at_construction() -> None:
    with pytest.raises(SettingsError, match="heartbeat_seconds"):
        made(settings=Settings(heartbeat_seconds=9))


def test_transport_with_smaller_message_limit_is_rejected() -> None:
    settings = Settings(max_message_bytes=8 * MIB + 1, peer_queue_bytes=64 * MIB)
    with pytest.raises(
        SettingsError, match=rf"{8 * MIB} bytes; max_message_bytes is {8 * MIB + 1}"
    ):
        made(settings=settings)
    made(settings=settings, transport=TcpTransport("127.0.0.1:7001", settings=settings))


def test_calls_before_start_raise_participant_closed(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            participant = held.make("a")
            for call in (
                participant.submit(1),
                participant.submit_all([1]),
                participant.read(len),  # type: ignore[arg-type]  # it never gets there
                participant.init_master(),
                participant.add_participant(held.member("b")),
                participant.ping_master(),
                participant.start_election(),
                participant.wait_for_master(),
                participant.wait_closed(),
            ):
                error = await error_of(call)
                assert isinstance(error, ParticipantClosedError)
                assert error.outcome is Outcome.NOT_APPLIED
                assert "started" in str(error)
            with pytest.raises(ParticipantClosedError):
                participant.events()
            with pytest.raises(ParticipantClosedError):
                participant.status()
            assert not participant.is_master
            assert not participant.has_master
            assert not held.is_on_disk("a")
            await participant.aclose()
            await participant.aclose()
            assert isinstance(await error_of(participant.start()), ParticipantClosedError)

    run(main())


def test_calls_after_close_raise_participant_closed(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            participant = held["a"]
            await participant.submit(["x", 1])
            await participant.aclose()
            await participant.aclose()
            for call in (participant.submit(["x", 1]), participant.read(lambda book: book.items)):
                error = await error_of(call)
                assert isinstance(error, ParticipantClosedError)
                assert not error.retryable
            await participant.wait_closed()
            assert participant.current_master is None
            assert not participant.is_master
            assert participant.status().applied_sequence > 0, "what it was can still be asked"
            assert participant.state.items == {"x": 1}
            assert isinstance(await error_of(participant.start()), ParticipantClosedError)

    run(main())


def test_second_start_is_rejected(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            error = await error_of(held["a"].start())
            assert isinstance(error, ParticipantClosedError)
            assert "once" in str(error)
            await held["a"].submit(["x", 1])

    run(main())


def test_only_one_concurrent_start_succeeds(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            participant = held.running["a"] = held.make("a")
            results = await asyncio.gather(
                participant.start(), participant.start(), return_exceptions=True
            )
            assert [type(result) for result in results] == [type(None), ParticipantClosedError]
            await participant.init_master()

    run(main())


def test_async_with_starts_and_stops(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            async with held.make("a") as participant:
                await participant.init_master()
                assert await participant.submit(["x", 1]) == 1
            assert isinstance(await error_of(participant.submit(1)), ParticipantClosedError)

    run(main())


def test_init_master_creates_single_member_cluster(tmp_path: Path) -> None:
    """Alone, it commits as quickly as it can sync."""

    async def main() -> None:
        async with cluster(tmp_path) as held:
            participant = await held.start("a")
            assert participant.status().role is Role.UNJOINED
            error = await error_of(participant.wait_for_master(0.01))
            assert isinstance(error, NoMasterError)
            await participant.init_master()
            assert participant.is_master
            assert participant.current_master == participant.member
            assert await participant.wait_for_master() == participant.member
            assert [await participant.submit(["x", 1]) for _ in range(20)] == list(range(1, 21))
            status = participant.status()
            assert [seat.id for seat in status.members] == ["a"]
            assert status.role is Role.MASTER
            assert status.cluster_id
            assert status.configuration_committed

    run(main())


@pytest.mark.slow
def test_init_master_on_existing_cluster_directory_is_refused(tmp_path: Path) -> None:
    """I1."""

    async def main() -> None:
        async with cluster(tmp_path, "ab", settings=FAST) as held:
            for _ in range(2):
                for participant in held.running.values():
                    error = await error_of(participant.init_master())
                    assert isinstance(error, DirectoryNotEmptyError)
                    assert "shop" in str(error)
                for name in "ab":
                    await held.stop(name)
                for name in "ab":
                    await held.start(name)
            await held["a"].submit(["x", 1])
            ids = {participant.status().cluster_id for participant in held.running.values()}
            assert len(ids) == 1

    run(main())


def test_only_one_concurrent_init_master_succeeds(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            participant = await held.start("a")
            calls = [participant.init_master() for _ in range(3)]
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(result) for result in results] == [
                type(None),
                DirectoryNotEmptyError,
                DirectoryNotEmptyError,
            ]
            assert await participant.submit(["x", 1]) == 1

    run(main())


def test_init_master_completes_interrupted_bootstrap(tmp_path: Path) -> None:
    """The identity says founder, the journal is empty: a crash came in between."""

    async def main() -> None:
        async with cluster(tmp_path) as held:
            files = RealFiles()
            directory = open_directory(files, held.directory("a"), "shop", "a", "disk")
            journal = Journal.open(files, directory.path, disk_id="disk", segment_bytes=1 << 18)
            directory.found("the-id")
            journal.close(0)
            directory.close()
            participant = await held.start("a")
            assert participant.status().role is Role.UNJOINED
            await participant.init_master()
            assert await participant.submit(["x", 1]) == 1
            assert participant.status().cluster_id == "the-id"

    run(main())


@pytest.mark.slow
def test_initial_state_reaches_all_members_and_survives_restart(tmp_path: Path) -> None:
    async def main() -> None:
        begun = msgspec.msgpack.encode({"x": 40})
        async with cluster(tmp_path, settings=FAST) as held:
            for name in "abc":
                await held.start(name)
            await held["a"].init_master(begun)
            assert await held["a"].submit(["x", 2]) == 42
            await held["a"].add_participant(held.member("b"))
            await held["b"].add_participant(held.member("c"))
            for _ in range(2):
                for participant in await held.settled():
                    assert participant.state.items == {"x": 42}
                for name in "abc":
                    await held.stop(name)
                for name in "abc":
                    await held.start(name)
            assert await held["c"].submit(["x", 1]) == 43

    run(main())


def test_a_second_participant_on_a_directory_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            second = held.make("b", directory=held.directory("a"))
            error = await error_of(second.start())
            assert isinstance(error, DirectoryInUseError)
            assert held.directory("a") in str(error)
            assert str(os.getpid()) in str(error)
            assert isinstance(await error_of(second.wait_closed()), ParticipantClosedError)
            third = held.make("a")
            assert isinstance(await error_of(third.start()), DirectoryInUseError)
            await held["a"].submit(["x", 1])
            await held.stop("a")
            await third.start()  # it had touched nothing, so it may try again
            held.running["a"] = third
            assert await third.submit(["x", 1]) == 2

    run(main())


def test_a_directory_of_another_member_or_cluster_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            await held.stop("a")
            for _ in range(2):
                error = await error_of(held.make("b", directory=held.directory("a")).start())
                assert isinstance(error, WrongDirectoryError)
                assert "'a'" in str(error)
            held.name = "other"
            error = await error_of(held.make("a").start())
            assert isinstance(error, WrongDirectoryError)
            held.name = "shop"
            await held.start("a")

    run(main())


def test_failed_start_releases_resources_and_cannot_be_repeated(tmp_path: Path) -> None:
    """The state may hold a part of the log; the log again on top of it would be wrong."""

    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            await held["a"].submit(["x", 1])
            await held.stop("a")
            host, port = held.member("a").address.split(":")
            squatter = await asyncio.start_server(lambda r, w: None, host, int(port))
            participant = held.make("a")
            assert isinstance(await error_of(participant.start()), TransportError)
            assert isinstance(await error_of(participant.wait_closed()), ParticipantClosedError)
            squatter.close()
            await squatter.wait_closed()
            assert isinstance(await error_of(participant.start()), ParticipantClosedError)
            await participant.aclose()
            await held.start("a")
            assert await held["a"].submit(["x", 1]) == 2

    run(main())


class SlowLock(RealFiles):
    """Files whose lock is slow to acquire."""

    def __init__(self) -> None:
        self.asked = threading.Event()
        self.go = threading.Event()

    def lock(self, path: str) -> FileLock:
        self.asked.set()
        self.go.wait(30)
        return super().lock(path)


def test_cancelled_start_releases_directory_lock(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            files = SlowLock()
            starting = asyncio.ensure_future(held.make("a", files=files).start())
            await until(files.asked.is_set)
            starting.cancel()
            await asyncio.sleep(0)
            files.go.set()
            with pytest.raises(asyncio.CancelledError):
                await starting
            await held.start("a")

    run(main())


@pytest.mark.parametrize("cancelled_call", [2, 3, 4])
def test_cancelled_start_closes_the_journal(tmp_path, monkeypatch, cancelled_call):
    call, restore = startup.call, startup.restore
    calls, journals = [], []

    def cancelling_call(worker, work):
        calls.append(work)
        task = asyncio.current_task()

        def work_and_cancel():
            work()  # an earlier cancellation could abort it before the journal is open
            task.get_loop().call_soon_threadsafe(task.cancel)

        return call(worker, work_and_cancel if len(calls) == cancelled_call else work)

    def recording_restore(*arguments):
        restored = restore(*arguments)
        journals.append(restored.journal)
        return restored

    async def main():
        async with cluster(tmp_path, "a") as held:
            await held.running.pop("a").aclose()
            with monkeypatch.context() as patch:
                patch.setattr(startup, "call", cancelling_call)
                patch.setattr(startup, "restore", recording_restore)
                with pytest.raises(asyncio.CancelledError):
                    await asyncio.ensure_future(held.make("a").start())
            assert [journal._file for journal in journals] == [None]
            await held.start("a")

    run(main())


def test_close_during_start_aborts_it_and_releases_directory(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            files = SlowLock()
            participant = held.make("a", files=files)
            starting = asyncio.ensure_future(participant.start())
            await until(files.asked.is_set)
            await participant.aclose()
            files.go.set()
            assert isinstance(await error_of(starting), ParticipantClosedError)
            await held.start("a")

    run(main())


def test_cancelling_the_close_does_not_stop_it(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            participant = held.running.pop("a")
            closing = asyncio.ensure_future(participant.aclose())
            await asyncio.sleep(0)
            closing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await closing
            await participant.wait_closed()
            await held.start("a")

    run(main())


@pytest.mark.slow
def test_state_survives_rolling_restart(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "abc", settings=FAST) as held:
            expected = 0
            for name in "abcabc":
                await held.stop(name)
                for participant in held.running.values():
                    expected += 1
                    assert await participant.submit(["x", 1]) == expected
                await held.start(name)
                expected += 1
                assert await held[name].submit(["x", 1]) == expected
            for participant in await held.settled():
                assert participant.state.items == {"x": expected}
                assert len(participant.state.history) == expected

    run(main())


@pytest.mark.essential
def test_state_survives_full_cluster_restart(tmp_path: Path) -> None:

    async def main() -> None:
        async with cluster(tmp_path, "abc", settings=FAST) as held:
            for number in range(1, 4):
                await held["b"].submit_all([["x", 1], ["y", number]])
                before = [participant.state.history for participant in await held.settled()]
                ballots = [held[name].status().promised for name in "abc"]
                for name in "abc":
                    await held.stop(name)
                for name in "cab":
                    await held.start(name)
                assert await held["b"].read(lambda book: book.items["x"]) == number
                assert before[0] == [*held["b"].state.history]
                master = await held.has_master()
                assert master.status().ballot > max(ballots), "no ballot is used twice (C-47)"

    run(main())


@pytest.mark.slow
def test_restarted_single_member_applies_whole_log_before_first_read(tmp_path: Path) -> None:
    """C-54."""

    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            await asyncio.gather(*(held["a"].submit(["x", 1]) for _ in range(500)))
            for _ in range(3):
                await held.stop("a")
                await held.start("a")
                assert await held["a"].read(lambda book: book.items["x"]) == 500

    run(main())


def test_reserved_test_port_can_be_bound_repeatedly() -> None:
    """The helper keeps a port for us, and lets us listen on it."""

    async def main() -> None:
        ports = Ports()
        host, port = ports.take().split(":")
        for _ in range(2):
            server = await asyncio.start_server(lambda r, w: None, host, int(port))
            server.close()
            await server.wait_closed()
        ports.close()

    run(main())


@pytest.mark.slow
def test_restarted_member_contacts_its_peers_first(tmp_path: Path) -> None:
    """Peers that failed to reach it may still be in their reconnect backoff."""

    class Deaf(TcpTransport):
        """Delivers nothing, and keeps what is sent."""

        sent: ClassVar[list[tuple[str, Message]]] = []

        async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
            return

        def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
            self.sent.append((to.id, decode_message(parts[1])))

    async def main() -> None:
        async with cluster(tmp_path, "abc") as held:
            await held.settled()
            await held.stop("b")
            await held.start("b", transport=Deaf("127.0.0.1:0"))
            await until(lambda: len(Deaf.sent) >= 2)
            assert Deaf.sent[:2] == [("a", Identify(0)), ("c", Identify(0))]

    run(main())
