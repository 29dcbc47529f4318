"""The protobuf schema matches the protocol, its encoding is stable, and the generated code is up to
date.
"""

import ast
import re
import sys
from pathlib import Path
from typing import get_args

import pytest

from clusterconsensus.consensus.messages import (
    Action,
    Group,
    Message,
    Probe,
    Refusal,
    Submit,
    SubmitReply,
)
from clusterconsensus.consensus.types import Ballot, Incarnation
from clusterconsensus.transport import envelope
from clusterconsensus.transport import grpc as package
from clusterconsensus.transport.grpc import members_pb2
from clusterconsensus.transport.grpc.batches import Packer, Reader, unpack, wrap_batch
from clusterconsensus.transport.grpc.conversion import message_from_proto, message_to_proto
from tests.consensus.messages import EARLIER, EXAMPLES
from tests.consensus.messages import GOLDEN as PACKED
from tests.harness.commands import run_process

SOURCE = Path(package.__file__).parents[3]
HEADER = envelope.Header(1, "c1", "a", "d1", "10.0.0.1:4000", "b", "d2")
NAMES = [type(message).__name__ for message in EXAMPLES]


def golden() -> dict[str, bytes]:
    lines = (Path(__file__).parent / "golden" / "messages.txt").read_text().splitlines()
    pairs = (line.split(": ") for line in lines if not line.startswith("#"))
    return {name: bytes.fromhex(data) for name, data in pairs}


def test_message_encoding_matches_golden_bytes() -> None:
    made = {
        name: message_to_proto(message).SerializeToString()
        for name, message in zip(NAMES, EXAMPLES, strict=True)
    }
    chunks = Packer().pack("bank", [envelope.sealed(HEADER, EARLIER["Accepted of 8"])])
    made["a parcel"] = wrap_batch(b"".join(chunks))
    assert made == {name: data for name, data in golden().items() if name not in EARLIER}


@pytest.mark.parametrize("name", NAMES)
def test_golden_messages_are_decoded(name: str) -> None:
    found = message_from_proto(members_pb2.Message.FromString(golden()[name]))
    assert envelope.encode(found).hex() == PACKED[name]


@pytest.mark.parametrize("name", sorted(EARLIER.keys() & golden().keys()))
def test_message_from_earlier_version_is_decoded(name: str) -> None:
    assert message_from_proto(members_pb2.Message.FromString(golden()[name])) == EARLIER[name]


def test_golden_batch_is_decoded() -> None:
    (found,) = unpack(golden()["a parcel"]).letters
    reader = Reader(1_000)
    assert found.cluster == "bank"
    assert reader.message(reader.source(found), found) == envelope.sealed(
        HEADER, EARLIER["Accepted of 8"]
    )


def test_extreme_integer_values_round_trip() -> None:
    for message in (
        Probe(Ballot(2**64 - 1, Incarnation("a@d1")), 0),
        Submit(-(2**63), Group(1, 1, 1, 1, b"")),  # relayed client requests are numbered downwards
        SubmitReply(-1, Refusal.NONE),
    ):
        assert message_from_proto(message_to_proto(message)) == message


def test_protobuf_numbers_match_protocol_tags_and_enums() -> None:
    kinds = members_pb2.Message.DESCRIPTOR.oneofs_by_name["kind"].fields
    tags = {kind.__struct_config__.tag: kind.__name__ for kind in get_args(Message)}
    found = {field.number: field.message_type and field.message_type.name for field in kinds}
    assert found == tags
    for enum, theirs in ((Refusal, members_pb2.Refusal), (Action, members_pb2.Action)):
        prefix = enum.__name__.upper()
        assert {f"{prefix}_{item.name}": int(item) for item in enum} == dict(theirs.items())


@pytest.mark.slow
def test_generated_code_is_up_to_date(tmp_path: Path) -> None:
    """``make protocol`` regenerates it. Another generator version may produce different text, but
    the same descriptor."""
    outputs = [f"--{kind}_out={tmp_path}" for kind in ("python", "pyi", "grpc_python")]
    files = sorted((SOURCE / "clusterconsensus" / "transport" / "grpc").glob("*.proto"))
    assert [file.name for file in files] == ["clients.proto", "members.proto"]
    names = [str(file.relative_to(SOURCE)) for file in files]
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{SOURCE}", *outputs, *names]
    run_process(command, check=True, cwd=SOURCE)
    made = {str(file.relative_to(tmp_path)): file for file in tmp_path.rglob("*.py*")}
    assert len(made) == 6
    for name, file in made.items():
        fresh, ours = file.read_text(), (SOURCE / name).read_text()
        if version_of(made) == version_of({key: SOURCE / key for key in made}):
            assert fresh == ours, f"{name} is not what `make protocol` makes"
        elif name.endswith("_pb2.py"):
            assert description(fresh) == description(ours), f"{name} is stale: `make protocol`"


def version_of(files: dict[str, Path]) -> str:
    """Return the generator version recorded in the generated gRPC code."""
    (text,) = (file.read_text() for name, file in files.items() if "members_pb2_grpc" in name)
    found = re.search(r"GRPC_GENERATED_VERSION = '(.*)'", text)
    assert found is not None
    return found[1]


def description(code: str) -> bytes:
    """Return the serialized file descriptor in generated code."""
    found = re.search(r"AddSerializedFile\((b'.*')\)$", code, re.MULTILINE)
    assert found is not None
    content: bytes = ast.literal_eval(found[1])
    return content
