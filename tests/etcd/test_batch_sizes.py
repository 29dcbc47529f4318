"""The etcd port handles every item of a request or response that is just above a batch."""

import asyncio
import json

import pytest

from clusterconsensus.etcd import budget, json_codec, leases, maintenance, responses, translate
from clusterconsensus.etcd.errors import EtcdError
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model import operations as op
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from tests.etcd.direct import Port
from tests.store.client.rig import simulate


@pytest.mark.parametrize("limit", ["SMALL_BYTES", "SLICE_BYTES", "BUFFER_BYTES"])
def test_sliced_response_equals_the_unsliced_one(limit, monkeypatch):
    monkeypatch.setattr(responses, "BUFFER_BYTES", 2 * responses.SLICE_BYTES)
    value, header = bytes(getattr(responses, limit) // 2), messages.ResponseHeader(revision=9)
    kvs = tuple(op.KeyValue(key, value, 2, 3, 4, 5) for key in (b"a", b"b", b"c"))
    plain = (
        op.RangeResult(revision=9, kvs=kvs, count=4, more=True),
        op.DeleteResult(revision=9, deleted=3, previous=kvs),
        op.PutResult(revision=9, previous=op.KeyValue(b"a", 2 * value)),
    )
    nested = [op.TransactionResult(revision=9, succeeded=True, responses=(each,)) for each in plain]
    outer = op.TransactionResult(revision=9, succeeded=False, responses=tuple(nested))

    async def in_grpc(response):
        return b"".join(
            [each async for each in responses.grpc_chunks(response, budget.TimeSlicer())]
        )

    for result in (*plain, *nested, outer):
        with monkeypatch.context() as patch:
            for module in (responses, translate):
                patch.setattr(module, "SMALL_BYTES", 2**30)
            expected = translate.response(result, header)
        sliced = translate.response(result, header)
        assert isinstance(sliced, responses.Sliced)
        data, text = asyncio.run(in_grpc(sliced)), b"".join(responses.json_chunks(sliced))
        assert int.from_bytes(data[:5]) == len(data) - 5
        assert type(expected).FromString(data[5:]) == expected
        assert json.loads(text) == json.loads(json_codec.encode(expected))


@pytest.mark.parametrize("part", ["compare", "success", "failure"])
@pytest.mark.parametrize("outer", [None, "success", "failure"])
def test_transaction_is_refused_just_above_the_limit_of_any_part(part, outer):
    def translated(count):
        item = {"key": b"k"} if part == "compare" else {"request_range": {"key": b"k"}}
        fields = {part: [item] * count}
        fields = {outer: [{"request_txn": fields}]} if outer else fields
        return translate.transaction_of(messages.TxnRequest(**fields))

    assert translated(MAX_OPERATIONS)
    with pytest.raises(EtcdError, match="too many operations"):
        translated(MAX_OPERATIONS + 1)


def test_hash_depends_on_each_key_of_each_batch(monkeypatch):
    monkeypatch.setattr(maintenance, "HASH_BATCH", 2)

    async def main(rig):
        port, hashes = Port(*await rig.cluster("a")), set()
        for key in "abcde" * 2:
            await port("Put", key=key.encode())
            hashes.add((await port("Hash")).hash)
        assert len(hashes) == 10

    simulate(main)


def test_stream_renews_more_leases_than_can_be_pending(monkeypatch):
    monkeypatch.setattr(leases, "MAX_RENEWALS", 2)
    monkeypatch.setattr(leases, "RENEWALS_BYTES", 2 * leases.RENEWAL_BYTES)

    async def requests():
        for id in (1, 2, 3):
            yield messages.LeaseKeepAliveRequest(ID=id)

    async def main(rig):
        port = Port(*await rig.cluster("a"))
        await port("LeaseGrant", ID=3, TTL=60)
        renewals = port.methods["LeaseKeepAlive"].handler(requests())
        assert [(each.ID, each.TTL) async for each in renewals] == [(1, 0), (2, 0), (3, 60)]

    simulate(main)


@pytest.mark.parametrize("size", [127, 128, 129, 128**2 - 1, 128**2])
def test_length_of_a_nested_response_is_encoded_as_protobuf_does(size):
    prefix = responses._field_prefix(messages.KeyValue, "value", size)
    assert prefix + bytes(size) == messages.KeyValue(value=bytes(size)).SerializeToString()
