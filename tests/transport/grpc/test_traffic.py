"""The protobuf schema can represent every message of simulated clusters under faults."""

import pytest

from clusterconsensus.consensus.messages import Message
from clusterconsensus.runtime import messenger
from clusterconsensus.simulation import draw
from clusterconsensus.simulation import run as simulate
from clusterconsensus.transport import envelope
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.conversion import message_from_proto, message_to_proto
from tests.simulation.client_trials import Trial


@pytest.mark.slow
def test_all_simulated_messages_round_trip_through_protobuf(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    said: set[str] = set()

    def encode(message: Message) -> bytes:
        data = envelope.encode(message)
        proto = message_to_proto(envelope.decode_message(data)).SerializeToString()
        assert envelope.encode(message_from_proto(pb.Message.FromString(proto))) == data
        said.add(type(message).__name__)
        return data

    monkeypatch.setattr(messenger, "encode_message", encode)
    relaying = Trial(0)
    relaying.cluster.run(relaying.main(), until=600)
    assert relaying.answered
    assert simulate(draw(1)).violation is None
    assert len(said) > 15
