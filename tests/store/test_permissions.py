"""The permissions that each kind of store request needs."""

from typing import get_args

import pytest

from clusterconsensus.errors import DeniedError
from clusterconsensus.store.model import atomic_operations as atomic
from clusterconsensus.store.model import operations as op
from clusterconsensus.store.model.permissions import required_permissions

PUT, RANGE = op.Put(b"k", b""), op.Range(b"k")


def put_if(target, **options):
    return op.Transaction((op.Compare(b"k", target, op.CompareResult.EQUAL, **options),), (PUT,))


NEEDS = {
    "READ": [RANGE, op.Follow(b"k"), op.Transaction((), (RANGE,))],
    "ADMIN": [op.SetQuota(1)],
    "SUBMIT": [
        PUT,
        op.Delete(b"k"),
        op.Compact(1),
        op.RenewLease(1),
        op.RevokeLease(1),
        op.Transaction((), (), (op.Transaction((), (), (op.Delete(b"k"),)),)),
        put_if(op.CompareTarget.MOD),
        atomic.QueuePut(b"q", b""),
        atomic.AppendWith(b"q", b"", puts=((b"k", b"v"),), id_key=b"id"),
        atomic.Release(b"k", 1),
        atomic.PutExpiring(b"k", b"", 1, 1),
        atomic.PutIf(b"k", b"", 1, 1, 0),
        atomic.Append(b"q", b""),
        atomic.Settle(b"q", b"", 1, atomic.Verdict.DONE),
        atomic.Reject(b"q", b"", 1, "", ""),
        atomic.RenewLeases((1,)),
        op.GrantLease(1, 1),
    ],
    "READ SUBMIT": [
        op.Put(b"k", b"", want_previous=True),
        op.Delete(b"k", want_previous=True),
        op.Transaction((), (PUT,), (op.Transaction((), (), (RANGE,)),)),
        put_if(op.CompareTarget.VALUE),
        put_if(op.CompareTarget.MOD, range_end=b"l"),
        atomic.Add(b"k", "0"),
        atomic.CacheWrite(b"c", atomic.CacheAction.INCREMENT, ((b"k", b"0"),), None, 1, 1),
        atomic.Claim(b"q", 1, 1),
        atomic.Take(b"q", 1, 1),
        atomic.Finish(b"q", 1, 1, key=b"k", value=b"", revision=0),
        atomic.Enqueue(b"l/", b"a", b"", 1),
        atomic.TryEnqueue(b"l/", b"a", b"", 1),
    ],
}


@pytest.mark.parametrize("names", NEEDS)
def test_a_request_needs_exactly_its_permissions(names):
    for request in NEEDS[names]:
        assert {each.name for each in required_permissions(request)} == {*names.split()}, request


def test_every_change_has_its_permissions_listed():
    listed = {type(request) for requests in NEEDS.values() for request in requests}
    assert set(get_args(op.Change)) - listed == {op.Announce, op.CheckpointLeases}


@pytest.mark.parametrize("change", [op.Announce("a", ()), op.CheckpointLeases(())])
def test_no_client_may_send_the_changes_of_members(change):
    with pytest.raises(DeniedError):
        required_permissions(change)
