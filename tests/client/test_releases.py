"""Clients and members report their releases, and a client explains an older member's refusal."""

from clusterconsensus import InvalidChangeError, __version__
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.client.http_sender import HttpSender
from clusterconsensus.client.responses import error_of
from clusterconsensus.transport import client_protocol
from tests.participant.helpers import cluster, run

HEADER = "clusterconsensus-release"


def test_request_and_response_name_the_release(tmp_path, monkeypatch):
    reported = []
    check = HttpSender.check

    def note_response(sender, address, endpoint, response, body):
        reported.append(response.headers[HEADER])
        return check(sender, address, endpoint, response, body)

    async def main():
        async with (
            cluster(tmp_path, "a") as held,
            Admin(held["a"], address="127.0.0.1:0") as admin,
            Client([admin.address], "shop") as client,
        ):
            connector = client._channel.failover.connector
            request = connector.request

            async def note_request(address, endpoint, headers, body):
                reported.append(headers["Clusterconsensus-Release"])
                return await request(address, endpoint, headers, body)

            monkeypatch.setattr(connector, "request", note_request)
            await client.status()

    monkeypatch.setattr(HttpSender, "check", note_response)
    run(main())
    assert reported == [__version__] * 2


def test_operation_that_a_member_lacks_gets_a_hint():
    detail = "change 0 of the batch is not a store operation: Invalid value 'take' - at `$[0]`"
    body = client_protocol.error_reply(InvalidChangeError(detail)).content
    error = error_of("old:1", 400, body)
    assert isinstance(error, InvalidChangeError)
    assert str(error) == f"{detail}; if old:1 runs an older release than this client, upgrade it"
