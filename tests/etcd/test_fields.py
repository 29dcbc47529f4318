"""Every field of a request, a result and an error has its place in etcd's protocol."""

import msgspec
import pytest

from clusterconsensus.etcd import translate
from clusterconsensus.etcd.errors import translated
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model import operations as op
from tests.support.error_table import ERRORS, example, row_of
from tests.support.samples import sample, variations

HEADER = messages.ResponseHeader(revision=1)
OPERANDS = {"CREATE": "create_revision", "MOD": "mod_revision"}


def entry(kv):
    return messages.KeyValue(**msgspec.structs.asdict(kv))


@pytest.mark.parametrize(
    ("kind", "field"),
    [(op.Range, "request_range"), (op.Put, "request_put"), (op.Delete, "request_delete_range")],
)
@pytest.mark.parametrize("branch", ["success", "failure"])
def test_every_field_of_a_request_is_translated(kind, field, branch):
    for _, expected in variations(kind(b"key")):
        fields = msgspec.structs.asdict(expected)
        if "want_previous" in fields:
            fields["prev_kv"] = fields.pop("want_previous")
        request = messages.TxnRequest(**{branch: [{field: fields}]})
        assert translate.transaction_of(request) == op.Transaction(**{branch: (expected,)})


@pytest.mark.parametrize("target", op.CompareTarget)
def test_every_comparison_is_translated(target):
    operand = {"value": b"v"} if target is op.CompareTarget.VALUE else {"number": 7}
    field = {OPERANDS.get(target.name, target.name.lower()): next(iter(operand.values()))}
    for result in op.CompareResult:
        given = {"key": b"a", "range_end": b"z", "target": target, "result": result}
        found = translate.transaction_of(messages.TxnRequest(compare=[given | field]))
        assert found.compare == (op.Compare(**given, **operand),)


def test_every_field_of_a_result_is_translated():
    found, put, deleted = map(sample, (op.RangeResult, op.PutResult, op.DeleteResult))
    expected = {
        found: messages.RangeResponse(kvs=map(entry, found.kvs), count=found.count, more=True),
        put: messages.PutResponse(prev_kv=entry(put.previous)),
        deleted: messages.DeleteRangeResponse(
            deleted=deleted.deleted, prev_kvs=map(entry, deleted.previous)
        ),
    }
    for result, response in expected.items():
        response.header.CopyFrom(HEADER)
        assert translate.response(result, HEADER) == response


@pytest.mark.parametrize("want_previous", [False, True])
def test_every_field_of_an_event_is_translated(want_previous):
    for _, event in variations(sample(op.Event)):
        response = messages.WatchResponse()
        translate.add_events(want_previous, response.events, [event])
        [found] = response.events
        assert (found.type, found.kv) == (event.deleted, entry(event.kv))
        assert found.prev_kv == (entry(event.previous) if want_previous else messages.KeyValue())


def test_every_error_has_the_code_of_its_row():
    for kind in ERRORS:
        assert translated(example(kind)).code.name == row_of(kind).etcd_code, kind
