"""The status of every error, and the call of every method of a client."""

import asyncio
import inspect
import typing
from unittest.mock import AsyncMock

import msgspec
import pytest

from clusterconsensus import Member, calls
from clusterconsensus.client import Client
from clusterconsensus.transport.client_protocol import error_reply
from tests.support.error_table import ERRORS, example, row_of
from tests.support.samples import markers

CALLS = {
    "read": calls.Read,
    "status": calls.Status,
    "ping_master": calls.Ping,
    "add_participant": calls.Add,
    "remove_participant": calls.Remove,
    "replace_participant": calls.Replace,
    "move_participant": calls.Move,
    "promote_participant": calls.Promote,
    "demote_participant": calls.Demote,
    "set_priority": calls.Prioritize,
    "transfer_master": calls.Transfer,
    "reset_clock": calls.ResetClock,
    "start_election": calls.Elect,
    "snapshot": calls.Snapshot,
}
OF_SESSIONS = {calls.Submit, calls.OpenSession, calls.CloseSession}


def test_every_error_has_the_status_of_its_row():
    for kind in ERRORS:
        reply, row = error_reply(example(kind)), row_of(kind)
        assert str(reply.status) == row.http_status, kind
        assert ("retry-after" in reply.headers) == (row.advice == "retry"), kind


def test_every_call_has_a_method():
    assert {*CALLS.values(), *OF_SESSIONS} == {*typing.get_args(calls.Call)}


@pytest.mark.parametrize("name", CALLS)
def test_method_puts_each_argument_into_its_field(name):
    client, method = AsyncMock(), getattr(Client, name)
    client.call.return_value = 1.0
    given = markers([method, *typing.get_overloads(method)][-1])
    if "member" in inspect.signature(method).parameters:
        given["member"] = Member("the-member_id", "the-address")
    asyncio.run(method(client, **given))
    [call], options = client.call.call_args
    assert (type(call), options) == (CALLS[name], {"timeout": "the-timeout"})
    expected = {field: f"the-{field}" for field in call.__struct_fields__}
    expected |= {"timeout_seconds": None} | ({"id": "the-member_id"} if "id" in expected else {})
    expected |= dict.fromkeys(expected.keys() & {"packed", "watched", "poll"}, msgspec.UNSET)
    assert msgspec.structs.asdict(call) == expected
