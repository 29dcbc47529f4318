"""Sessions of external clients, on real participants."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

from clusterconsensus import (
    DeniedError,
    InvalidChangeError,
    NoMasterError,
    OutcomeUnknownError,
    ParticipantClosedError,
    SessionExpiredError,
    SettingsError,
    calls,
)
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.settings import KIB
from clusterconsensus.storage.disaster_recovery import restore
from clusterconsensus.storage.files import RealFiles
from tests.participant.helpers import FAST, STEADY, UNHURRIED, cluster, error_of, run
from tests.support.patience import until


@pytest.mark.slow
def test_repeated_request_returns_original_result_on_any_member(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "abc") as held:
            session = await held["b"].open_session("till-7")
            first = await held["b"].submit_in_session(session, 1, [["x", 1], ["x", 5]])
            assert first == [1, 6]
            for name in "abc":
                again = await held[name].submit_in_session(session, 1, [["x", 1], ["x", 5]])
                assert again == first
            both = await asyncio.gather(
                *(held["c"].submit_in_session(session, 2, [["x", 1]]) for _ in range(2))
            )
            assert both == [[7], [7]]
            assert held["a"].status().sessions == 1, "of the client; no member has one yet"

    run(main())


@pytest.mark.essential
def test_request_repeated_after_failover_is_applied_once(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "abc", settings=FAST) as held:
            master = await held.has_master()
            name = next(name for name in "abc" if name != master.member.id)
            session = await held[name].open_session("x")
            held.cuts.isolate(master.member.id, *(set("abc") - {master.member.id}))
            lost = master.submit_in_session(session, 1, [["x", 1]], timeout=0.5)
            assert isinstance(await error_of(lost), OutcomeUnknownError)
            assert await held[name].submit_in_session(session, 1, [["x", 1]]) == [1]
            held.cuts.heal()
            assert await master.submit_in_session(session, 1, [["x", 1]]) == [1]

    run(main())


@pytest.mark.slow
def test_repeated_request_is_never_reported_as_not_applied(tmp_path: Path) -> None:
    """The retry reaches a member without a master, but the first attempt was applied."""

    async def main() -> None:
        async with cluster(tmp_path, "abc", settings=UNHURRIED) as held:
            session = await held["a"].open_session("x")
            assert await held["a"].submit_in_session(session, 1, [["x", 1]]) == [1]
            await until(lambda: held["c"].state.items == {"x": 1})
            # A member returns a cached result only after its copy was compared with the master's.
            await until(held["c"]._driver.client_sessions._has_acknowledged_results)
            held.cuts.isolate("c", "a", "b")
            assert await held["c"].submit_in_session(session, 1, [["x", 1]]) == [1], "it knows"
            other = await held["a"].open_session("y")
            assert await held["a"].submit_in_session(other, 1, [["y", 1]]) == [1]
            error = await error_of(held["c"].submit_in_session(other, 1, [["y", 1]], timeout=0.3))
            assert type(error) is OutcomeUnknownError
            assert isinstance(error.refusal, NoMasterError)
            held.cuts.heal()
            assert await held["c"].submit_in_session(other, 1, [["y", 1]]) == [1]
            await held["c"].aclose()
            error = await error_of(held["c"].submit_in_session(other, 1, [["y", 1]]))
            assert type(error) is OutcomeUnknownError
            assert isinstance(error.refusal, ParticipantClosedError)

    run(main())


def test_completed_client_requests_free_pending_bytes(tmp_path: Path) -> None:
    """The limit applies to pending bytes, not to the total submitted."""

    async def main() -> None:
        small = msgspec.structs.replace(STEADY, max_change_bytes=4 * KIB, max_pending_bytes=4 * KIB)
        async with cluster(tmp_path, "ab", settings=small) as held:
            for name in "ab":
                session = await held[name].open_session(name)
                for number in range(1, 10):
                    found = await held[name].submit_in_session(session, number, ["x" * KIB])
                    assert found == [KIB]

    run(main())


def test_session_cannot_be_used_by_different_client_identity(tmp_path: Path) -> None:
    """X6: a client with another certificate cannot use, close or replace the session."""

    async def main() -> None:
        async with cluster(tmp_path, "ab") as held:
            client_handlers = [ParticipantClientHandler(held[name]) for name in "ab"]
            opened: Any = await client_handlers[0].answer(calls.OpenSession(client="till"), "web")
            assert 2**52 <= opened < 2**53, "no sequence, and exact in JavaScript"
            submit = calls.Submit(changes=[["x", 1]], session=opened, number=1)
            for handler in client_handlers:
                for caller in ("other", ""):
                    assert isinstance(await error_of(handler.answer(submit, caller)), DeniedError)
                    closing = handler.answer(calls.CloseSession(session=opened), caller)
                    assert isinstance(await error_of(closing), DeniedError)
            for caller in ("other", ""):
                await client_handlers[1].answer(calls.OpenSession(client="till"), caller)
            for handler in client_handlers:
                assert await handler.answer(submit, "web") == [calls.Result(value=1)]
            assert await held["a"].submit_in_session(opened, 1, [["x", 1]]) == [1]

    run(main())


def test_client_cannot_use_a_members_session(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            alone = await held.start("a")
            await alone.init_master()
            assert await alone.submit(["x", 1]) == 1
            for number in range(1, alone.status().applied_sequence + 1):
                error = await error_of(alone.submit_in_session(number, 1, [["x", 1]]))
                assert isinstance(error, SessionExpiredError)
            assert alone.state.items == {"x": 1}

    run(main())


def test_closed_session_is_removed_and_rejects_submits(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "ab") as held:
            master = await held.has_master()
            for name in "ab":
                session = await held[name].open_session(name)
                assert await held[name].submit_in_session(session, 1, [["x", 1]])
                await held[name].close_session(session)
                await until(lambda: not master.status().sessions)
                error = await error_of(held[name].submit_in_session(session, 2, [["x", 1]]))
                assert isinstance(error, SessionExpiredError)
                assert error.refusal is not None
                await held[name].close_session(session)

    run(main())


def test_session_from_before_restore_is_rejected_by_new_cluster(tmp_path: Path) -> None:
    """X6: a cluster restored from a backup that contains the session neither accepts nor reuses its
    number."""

    async def main() -> None:
        async with cluster(tmp_path) as held:
            old = await held.start("a")
            await old.init_master()
            early = await old.open_session("x")
            assert await old.submit_in_session(early, 1, [["x", 1]]) == [1]
            await old.snapshot()
            taken = await old.snapshot()
            late = await old.open_session("y")
            shutil.copy(taken.path, tmp_path / "backup")
            await old.aclose()
            held.wipe("a")
            restore(
                RealFiles(),
                str(tmp_path / "backup"),
                held.directory("a"),
                cluster="shop",
                member=held.member("a"),
                cluster_id="f" * 32,
                disk_id="e" * 32,
            )
            new = await held.start("a")
            mine = await new.open_session("z")
            assert len({early, late, mine}) == 3
            for session in (early, late):
                error = await error_of(new.submit_in_session(session, 2, [["x", 1]]))
                assert isinstance(error, SessionExpiredError)
                assert "another cluster" in str(error)
            assert await new.submit_in_session(mine, 1, [["x", 1]]) == [2]

    run(main())


def test_invalid_session_arguments_raise_descriptive_errors(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            alone = await held.start("a")
            assert isinstance(await error_of(alone.open_session("x", timeout=0.05)), NoMasterError)
            await alone.init_master()
            with pytest.raises(SettingsError, match="no/name"):
                await alone.open_session("no/name")
            with pytest.raises(InvalidChangeError, match="session 0"):
                await alone.submit_in_session(0, 1, ["x"])
            handler = ParticipantClientHandler(alone)
            for session, number in ((2**64, 1), (1, 2**64), (1, 2**63), (10**5000, 1), (1, -1)):
                call = calls.Submit(changes=["x"], session=session, number=number)
                with pytest.raises(InvalidChangeError, match="must be above 0 and below"):
                    await handler.answer(call)
            with pytest.raises(InvalidChangeError, match="no change"):
                await alone.submit_in_session(5, 1, [])
            with pytest.raises(SessionExpiredError, match="session 99"):
                await alone.submit_in_session(99, 1, ["x"])

    run(main())
