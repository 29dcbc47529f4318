"""The client handler, which serves the calls of external clients."""

import math
from base64 import b64encode
from pathlib import Path
from typing import Any

import msgspec
import pytest

from clusterconsensus import ConsensusError, Context, Machine, Participant, QueryError, calls, query
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler, plain
from clusterconsensus.transport.base import ClientHandler
from tests.participant.helpers import Book, cluster, error_of, run


class Asked(Book):
    """A ``Book`` that external clients can query."""

    def query(self, question: Any) -> Any:
        if question == "everything":
            return self.items
        return self.items[question]

    def apply(self, change: Any, context: Context) -> Any:
        return {1, 2} if change == "a set" else super().apply(change, context)


def desk(participant: Participant[Any]) -> ClientHandler:
    return ParticipantClientHandler(participant)


def test_submit_returns_result_or_error_per_change(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a", state=Asked()) as held:
            found = await desk(held["a"]).answer(
                calls.Submit(changes=[["apple", 2], "raise", "a set", ["apple", 1]])
            )
            assert msgspec.json.decode(msgspec.json.encode(found)) == [
                {"value": 2},
                {
                    "error": {
                        "code": "apply",
                        "detail": "not like this",
                        "kind": "ValueError",
                        "outcome": "applied",
                        "retryable": False,
                    }
                },
                {"value": [1, 2]},
                {"value": 3},
            ]
            nothing = await error_of(desk(held["a"]).answer(calls.Submit(changes=[])))
            assert "at least one change" in str(nothing)
            alone = await error_of(desk(held["a"]).answer(calls.Submit(changes=["x"], number=2)))
            assert "must be given together" in str(alone)

    run(main())


def test_read_calls_query_method_of_state(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            await held.start("b", state=Asked())
            await held["a"].add_participant(held.member("b"))
            await held["a"].submit(["apple", 2])
            asked = desk(held["b"])
            assert await asked.answer(calls.Read(question="everything")) == {"apple": 2}
            missing = await error_of(asked.answer(calls.Read(question="pear")))
            assert "KeyError: 'pear'" in str(missing)
            assert isinstance(missing, QueryError)
            reported = calls.error(calls.failure(missing))
            assert (type(reported), reported.retryable) == (QueryError, False), "asked once"
            never = await error_of(asked.answer(calls.Read(timeout_seconds=-1.0)))
            assert "timeout_seconds" in str(never)
            for seconds in (-1.0, math.nan):
                stale = calls.Read(consistency="local", max_staleness_seconds=seconds)
                assert "max_staleness_seconds must be 0 or more" in str(
                    await error_of(asked.answer(stale))
                )

    run(main())


def test_read_awaits_the_result_of_a_query_and_converts_it_to_plain_data(tmp_path: Path) -> None:
    class Awaited(Book):
        async def query(self, question: Any) -> Any:
            return {question: (b"a", 2)}

    async def main() -> None:
        async with cluster(tmp_path, "a", state=Awaited()) as held:
            assert await desk(held["a"]).answer(calls.Read(question=1)) == {"1": ["YQ==", 2]}

    run(main())


def test_packed_read_returns_canonical_messagepack_as_base64(tmp_path: Path) -> None:
    class Tags(Machine):
        @query
        def all(self) -> list[set[str]]:
            return [set("dcba")]

    def packed(value: object) -> str:
        return b64encode(msgspec.msgpack.encode(value)).decode()

    async def main() -> None:
        async with cluster(tmp_path, "a", state=Tags()) as held:
            read = calls.Read(question=packed(["all", [], {}]), packed=True)
            assert await desk(held["a"]).answer(read) == packed([list("abcd")])

    run(main())


def test_read_fails_if_state_has_no_query_method(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            error = await error_of(desk(held["a"]).answer(calls.Read(question=1)))
            assert isinstance(error, ConsensusError)
            assert "Book has no method 'query'" in str(error)

    run(main())


def test_admin_calls_work_and_status_is_plain_data(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "abc") as held:
            asked = desk(held["b"])
            assert isinstance(await asked.answer(calls.Ping()), float)
            await asked.answer(calls.Transfer(id="b"))
            assert held["b"].is_master
            await asked.answer(calls.Demote(id="c"))
            status = msgspec.json.decode(msgspec.json.encode(await asked.answer(calls.Status())))
            assert status["role"] == "master"
            assert status["master"] == {"id": "b", "address": held["b"].member.address}
            assert {seat["id"]: seat["standing"] for seat in status["members"]} == {
                "a": "voter",
                "b": "voter",
                "c": "learner",
            }
            taken: Any = await asked.answer(calls.Snapshot())
            assert taken["sequence"] > 0
            refused = await error_of(asked.answer(calls.Promote(id="nobody")))
            assert "nobody" in str(refused)

    run(main())


def test_plain_copies_values_into_json_compatible_data() -> None:
    assert plain({1: (b"\0", {"a": 1.5})}) == {"1": ["AA==", {"a": 1.5}]}
    live = [1, "x", None]
    assert plain([live]) == [live]
    assert plain(live) is not live, "the state goes on"
    with pytest.raises(TypeError):
        plain([object()])
