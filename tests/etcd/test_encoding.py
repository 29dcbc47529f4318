"""The schema, strict JSON decoding, and the sliced encoding of large responses."""

import asyncio
import json
import random
import sys
from pathlib import Path

import pytest
from google.protobuf.json_format import MessageToDict

from clusterconsensus.etcd import json_codec, responses, translate
from clusterconsensus.etcd.budget import TimeSlicer
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.operations import (
    DeleteResult,
    KeyValue,
    PutResult,
    RangeResult,
    TransactionResult,
)
from tests.harness.commands import run_process


@pytest.mark.slow
def test_descriptor_set_matches_the_proto_file(tmp_path):
    schema = Path(messages.__file__).parent
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{schema}", f"-o{tmp_path}/set"]
    run_process([*protoc, "messages.proto"], check=True)
    assert (tmp_path / "set").read_bytes() == (schema / "messages.binpb").read_bytes()


INVALID = {
    "result: expected one of EQUAL": '{"compare": [{"result": "not_equal"}]}',
    "target: expected one of VERSION": '{"compare": [{"target": true}]}',
    "key: expected a string in base64": '{"compare": [{"key": "hello world!"}]}',
    "value: expected a string in base64": '{"compare": [{"value": "YQ==YQ=="}]}',
    "lease: expected an integer": '{"compare": [{"lease": 9007199254740993.0}]}',
    "version: expected an integer": '{"compare": [{"version": "1_0"}]}',
    "lease must not be given together with version": '{"compare": [{"version": 1, "lease": 1}]}',
    "together with compare": '{"compare": [{}], "compare": []}',
    "expected a list": '{"compare": {}}',
    "expected a JSON object": '{"compare": [null]}',
    "documents exceeds the limit of 1": "{} " * 60_000,
    "150000 JSON values": json.dumps({"unknown": [0] * 150_000}),
    "64 levels": '{"success": [{"request_txn": ' * 40 + "{}" + "}]}" * 40,
    "levels of nesting": "[" * 140_000,
}


@pytest.mark.parametrize("reason", INVALID)
def test_invalid_json_is_rejected_with_the_reason(reason):
    with pytest.raises(EtcdError, match=reason) as caught:
        json_codec.decode(messages.TxnRequest, INVALID[reason].encode())
    assert caught.value.code is Code.INVALID_ARGUMENT


def test_body_may_begin_with_a_byte_order_mark():
    body = '{"limit": 3}'.encode("utf-8-sig")
    assert json_codec.decode(messages.RangeRequest, body) == [messages.RangeRequest(limit=3)]


def test_alternative_json_spellings_are_accepted():
    body = rb'{"key": "-_8", "rangeEnd": "YW\nJj", "limit": 1e2, "sort_order": 2, "revision": null}'
    assert json_codec.decode(messages.RangeRequest, body) == [
        messages.RangeRequest(key=b"\xfb\xff", range_end=b"abc", limit=100, sort_order="DESCEND")
    ]


def random_result(rng, depth):
    kvs = tuple(
        KeyValue(b"%d" % n, rng.randbytes(rng.choice((0, 100, 400))), 1, 2**40, n, -n)
        for n in range(rng.randrange(5))
    )
    if depth == 0 or (depth < 3 and rng.random() < 0.3):
        nested = tuple(random_result(rng, depth + 1) for _ in range(rng.randrange(6)))
        return TransactionResult(3, bool(kvs), nested)
    return rng.choice(
        [RangeResult(3, kvs, 9, True), DeleteResult(3, 2, kvs), PutResult(3, *kvs[:1])]
    )


@pytest.mark.parametrize("buffer_bytes", [500, 10**6])
def test_sliced_response_equals_the_response_encoded_at_once(monkeypatch, buffer_bytes):
    header = messages.ResponseHeader(revision=3)
    results = [random_result(random.Random(seed), 0) for seed in range(40)]
    expected = [translate.response(result, header) for result in results]
    monkeypatch.setattr(translate, "SMALL_BYTES", responses.ITEM_BYTES)
    monkeypatch.setattr(responses, "SMALL_BYTES", 300)
    monkeypatch.setattr(responses, "SLICE_BYTES", 400)
    monkeypatch.setattr(responses, "BUFFER_BYTES", buffer_bytes)

    async def main():
        for result, message in zip(results, expected, strict=True):
            if not result.responses:
                continue
            sliced = translate.response(result, header)
            chunks = [chunk async for chunk in responses.grpc_chunks(sliced, TimeSlicer())]
            assert max(map(len, chunks)) < 500
            assert chunks[0] == responses.grpc_prefix(message.ByteSize())
            assert messages.TxnResponse.FromString(b"".join(chunks[1:])) == message
            document = json.loads(b"".join(responses.json_chunks(sliced)))
            assert document == MessageToDict(message, preserving_proto_field_name=True)

    asyncio.run(main())
