"""The outcome and the next session of a client, for each sequence of responses."""

import asyncio
import inspect
import itertools
import json

import pytest

from clusterconsensus import calls, errors
from clusterconsensus.client import Client
from clusterconsensus.client.connector import ConnectError, ResponseLostError
from clusterconsensus.client.session import SESSION_IDLE_SECONDS, WINDOW
from clusterconsensus.store import Range
from clusterconsensus.transport.client_protocol import error_reply
from tests.store.client.rig import Wires, simulate
from tests.store.virtual import started, stop

LOST, UNKNOWN = ResponseLostError("reset"), errors.OutcomeUnknownError("timed out")
DOWN, BUSY, DENIED = ConnectError("down"), errors.NoMasterError("none"), errors.DeniedError("no")
EXPIRED = errors.SessionExpiredError("gone", refusal=errors.NotAppliedError("gone"))


class Response:
    def __init__(self, outcome):
        self.outcome = outcome
        self.status = 200
        self.headers = {"clusterconsensus-cluster": "id;9;1.0;0"}

    async def read(self):
        outcome, self.outcome = self.outcome, b""
        if inspect.isawaitable(outcome):
            outcome = await outcome
        if isinstance(outcome, errors.ConsensusError):
            reply = error_reply(outcome)
            self.status = reply.status
            return reply.content
        if isinstance(outcome, Exception):
            raise type(outcome)(*outcome.args)
        return outcome

    def close(self):
        pass


class Members:
    """Opens sessions 1, 2, ..., and responds to submits from a script, and then with success."""

    def __init__(self, script):
        self.script, self.sessions, self.submits = iter(script), 0, []

    async def request(self, address, verb, headers, body):
        await asyncio.sleep(0.001)
        if verb != "submit":
            self.sessions += 1
            return Response(b"%d" % self.sessions)
        self.submits.append((address, json.loads(body).get("session")))
        outcome = next(self.script, b'[{"value": "applied"}]')
        if outcome is DOWN:
            raise ConnectError("down")
        return Response(outcome)

    async def aclose(self):
        pass


class Scripted(Client):
    def __init__(self, *script):
        self.members = Members(script)
        super().__init__("a, b,c", "shop", timeout=0.03)  # time for one round

    def _make_connector(self, *arguments):
        return self.members


@pytest.mark.slow
def test_the_outcome_is_unknown_exactly_if_an_attempt_may_have_been_applied():
    async def main(rig):
        for script in itertools.product([LOST, UNKNOWN, DOWN, BUSY, DENIED], repeat=3):
            tried = script[: script.index(DENIED) + 1] if DENIED in script else script
            async with Scripted(*script) as client:
                with pytest.raises(errors.ConsensusError) as caught:
                    await client.submit("x")
            is_unknown = caught.value.outcome is errors.Outcome.UNKNOWN
            assert is_unknown == (LOST in tried or UNKNOWN in tried), script
            assert client.members.submits == [(each, 1) for each in "abc"[: len(tried)]], script

    simulate(main)


@pytest.mark.parametrize("first", [LOST, UNKNOWN, DOWN, BUSY])
@pytest.mark.parametrize("has_session", [False, True])
def test_a_change_is_repeated_outside_its_session_only_if_it_had_no_effect(first, has_session):
    async def main(rig):
        async with Scripted(first, EXPIRED if has_session else BUSY) as client:
            call = client.submit("x") if has_session else client.call(calls.Submit(changes=["x"]))
            [result] = await asyncio.gather(call, return_exceptions=True)
        if first in (LOST, UNKNOWN):
            assert type(result) is type(EXPIRED if has_session else UNKNOWN)
        else:
            assert "applied" in str(result)

    simulate(main)


def test_an_idle_session_is_kept_while_an_outcome_is_unknown():
    async def main(rig):
        async with Scripted(LOST, LOST, LOST) as client:
            with pytest.raises(errors.OutcomeUnknownError) as caught:
                await client.submit("x")
            await asyncio.sleep(SESSION_IDLE_SECONDS + 1)
            await client.submit("y")
            assert await client.retry(caught.value) == "applied"
            assert client.members.sessions == 1

    simulate(main)


def test_a_late_error_of_the_previous_session_does_not_end_the_next():
    async def main(rig):
        async with Scripted(asyncio.sleep(1, EXPIRED), EXPIRED) as client:
            slow = await started(client.submit("x", timeout=10))
            assert await client.submit("y") == await slow == "applied"
            assert client.members.sessions == 2

    simulate(main)


def test_no_submit_pushes_an_unanswered_one_out_of_the_window():
    async def main(rig):
        async with Scripted(asyncio.Future()) as client:
            slow = await started(client.submit("x", timeout=10))
            for _ in range(WINDOW - 1):
                await client.submit("y")
            with pytest.raises(errors.OverloadedError):
                await client.submit("z")
            await stop(slow)

    simulate(main)


def test_only_local_reads_succeed_at_a_partitioned_member():
    async def main(rig):
        [member, *_], client = await rig.cluster("abc"), await rig.client()
        await client.put("k", "v")
        await member.get("k")
        rig.isolate("a")
        for store in (member, client):
            for read in (store.get, store.entry, store.range):
                assert await read("k", consistency="local", timeout=0.1)
                with pytest.raises(errors.ConsensusError):
                    await asyncio.wait_for(read("k", timeout=0.1), 1)
        await asyncio.sleep(5)
        bounded = calls.Read(question=[], consistency="local", max_staleness_seconds=1)
        with pytest.raises(errors.ConsensusError):
            await client._channel.call(bounded, client._channel.deadline(0.1))

    simulate(main)


def test_a_closing_client_ends_a_session_that_can_be_closed():
    async def main(rig):
        _, client = await rig.cluster("a"), await rig.client()
        await client.put("k", "v")
        sent = client.sent.total()
        await client.aclose()
        assert client.sent.total() == sent + 1

    simulate(main)


def test_a_client_that_accepts_only_json_can_read_several_ranges(monkeypatch):
    async def main(rig):
        _, wires = await rig.cluster("a"), Wires(await rig.client())
        monkeypatch.setattr(Client, "_make_connector", lambda *_: wires)
        async with Client("a", "store") as client:
            assert [each["count"] for each in await client.read([Range(b"k")] * 2)] == [0, 0]

    simulate(main)
