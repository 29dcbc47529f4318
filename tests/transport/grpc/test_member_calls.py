"""The requests of the member protocol as unary calls, the way a tool would send them."""

from pathlib import Path
from typing import Any

import grpc
import pytest

from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.members_pb2_grpc import MembersStub
from tests.transport.grpc.helpers import bank, participant
from tests.transport.helpers import member, run


@pytest.mark.slow
def test_protocol_requests_get_responses_as_unary_calls(tmp_path: Path) -> None:
    async def main() -> None:
        async with (
            bank(tmp_path) as members,
            participant(tmp_path, member("b")) as b,
            grpc.aio.insecure_channel(members["a"].member.address) as channel,
        ):
            status = members["a"].status()
            stub: Any = MembersStub(channel)  # type: ignore[no-untyped-call]
            header = pb.Header(
                version=1,
                cluster_id=status.cluster_id,
                source_id="tool",
                source_disk="none",
                source_address="127.0.0.1:9",
                to_id="a",
                to_disk=status.disk_id,
            )

            async def ask(method: str, **message: Any) -> pb.Message:
                letter = pb.Letter(cluster="bank", header=header, message=pb.Message(**message))
                answer: pb.Letter = await getattr(stub, method)(letter, timeout=10)
                assert answer.cluster == "bank"
                assert (answer.header.source_id, answer.header.to_id) == ("a", "tool")
                return answer.message

            ballot = pb.Ballot(instance=1, owner="tool@none")
            promise = (await ask("Prepare", prepare=pb.Prepare(ballot=ballot))).promise
            assert promise.refusal == pb.REFUSAL_STICKY, "the master has just heard itself"
            reject = (await ask("Accept", accept=pb.Accept(ballot=ballot, round=7))).reject
            assert (reject.refusal, reject.round) == (pb.REFUSAL_LOWER, 7)
            group = pb.Group(session=99, acked_below=1, first=1, count=1, body=b"\x91\xc4\x01\xc0")
            submit = pb.Submit(attempt=5, group=group)
            reply = (await ask("Submit", submit=submit)).submit_reply
            assert reply.attempt == 5
            assert [outcome.HasField("value") for outcome in reply.outcomes] == [False]

            add = pb.AddMember(nonce=1, id="b", address=b.member.address)
            done = (await ask("AddMember", add_member=add)).membership_reply
            assert done == pb.MembershipReply(nonce=1)
            assert [seat.id for seat in members["a"].status().members] == ["a", "b"]
            remove = pb.ChangeMember(nonce=2, action=pb.ACTION_REMOVE, id="b")
            done = (await ask("RemoveMember", change_member=remove)).membership_reply
            assert done == pb.MembershipReply(nonce=2)
            assert [seat.id for seat in members["a"].status().members] == ["a"]

            chunk = pb.StartParticipation(ballot=pb.Ballot(instance=99, owner="tool@none"))
            ack = (await ask("StartParticipation", start_participation=chunk)).snapshot_ack
            assert ack.installed > 0, "it has more than that already"

    run(main())
