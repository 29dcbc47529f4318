"""Each refusal of etcd's services has its code and text, and JSON values end at their limits."""

import json
import math

import pytest

from clusterconsensus import SettingsError, TransportError
from clusterconsensus.etcd import json_codec, translate
from clusterconsensus.etcd.errors import Code, EtcdError, translated
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.limits import MAX_TTL_SECONDS
from tests.etcd.direct import Port
from tests.store.client.rig import simulate

KEY = {"key": b"k"}
INVALID = Code.INVALID_ARGUMENT
REFUSALS = [
    *((name, {}, INVALID, "key is not provided") for name in ("Range", "Put", "DeleteRange")),
    *(("Range", KEY | {"sort_order": n}, INVALID, "invalid sort option") for n in (-1, 3)),
    *(("Range", KEY | {"sort_target": n}, INVALID, "invalid sort option") for n in (-1, 5)),
    *(("Txn", {"compare": [KEY | {"target": n}]}, INVALID, "comparison") for n in (-1, 5)),
    *(("Txn", {"compare": [KEY | {"result": n}]}, INVALID, "comparison") for n in (-1, 4)),
    ("Txn", {"compare": [{}]}, INVALID, "key is not provided"),
    ("Txn", {"success": [{}]}, INVALID, "key not found"),
    ("Txn", {"success": [{"request_put": KEY}] * 2}, INVALID, "duplicate key"),
    ("Txn", {"compare": [{"key": bytes(70_000)}]}, INVALID, ""),
    ("Range", KEY | {"revision": 9}, Code.OUT_OF_RANGE, "future revision"),
    ("HashKV", {"revision": 9}, Code.OUT_OF_RANGE, "future revision"),
    ("LeaseGrant", {"TTL": MAX_TTL_SECONDS + 1}, Code.OUT_OF_RANGE, "too large lease TTL"),
    ("LeaseRevoke", {"ID": 9}, Code.NOT_FOUND, "lease not found"),
    ("Lock", {"name": b"x", "lease": 9}, Code.NOT_FOUND, "lease not found"),
    ("Unlock", {}, Code.UNKNOWN, "key is not provided"),
    ("Leader", {"name": b"x"}, Code.UNKNOWN, "election: no leader"),
    ("Proclaim", {"leader": KEY | {"rev": 9}}, Code.UNKNOWN, "election: not leader"),
    *((name, {}, Code.UNKNOWN, '"leader" field') for name in ("Proclaim", "Resign")),
    ("Alarm", {"action": 9}, INVALID, "unknown alarm action"),
    ("Alarm", {"alarm": 9}, INVALID, "unknown alarm type"),
    ("Alarm", {"action": "ACTIVATE"}, Code.UNIMPLEMENTED, "by hand"),
    ("MoveLeader", {}, Code.FAILED_PRECONDITION, "bad leader transferee"),
    ("MemberAdd", {}, Code.UNIMPLEMENTED, "member add NAME"),
    *((f"Member{verb}", {}, Code.NOT_FOUND, "member") for verb in ("Remove", "Update", "Promote")),
    ("Authenticate", {}, Code.FAILED_PRECONDITION, "not enabled"),
    ("Check", {"service": "other"}, Code.NOT_FOUND, "unknown service"),
]


def test_refused_call_has_its_code_and_text_and_changes_nothing():
    async def main(rig):
        port = Port(*await rig.cluster("a"))
        own = {"ID": port.backend.header().member_id}
        updates = [own | {"peerURLs": ["http://a:2"] * count} for count in (0, 2)]
        for name, fields, code, text in [
            *REFUSALS,
            *(("MemberUpdate", each, INVALID, "exactly one peer URL") for each in updates),
        ]:
            with pytest.raises(Exception, match=text or None) as caught:
                await port(name, **fields)
            assert translated(caught.value).code == code, name
        assert (await port("LeaseGrant", TTL=MAX_TTL_SECONDS)).header.revision == 1

    simulate(main)


def test_negative_limit_and_revision_mean_none_and_the_last_sort_options_are_valid():
    request = messages.RangeRequest(**KEY, limit=-1, revision=-1, sort_order=2, sort_target=4)
    found = translate.range_of(request)
    assert (found.limit, found.revision, found.sort_order, found.sort_target) == (0, 0, 2, 4)


def test_operations_at_all_depths_count_towards_the_total_limit(monkeypatch):
    monkeypatch.setattr(translate, "MAX_TOTAL_OPERATIONS", 4)
    nested = [{"request_txn": {"compare": [KEY]}}]
    assert translate.transaction_of(messages.TxnRequest(success=nested, failure=nested))
    with pytest.raises(EtcdError, match="too many operations"):
        translate.transaction_of(messages.TxnRequest(compare=[KEY], success=nested, failure=nested))


@pytest.mark.parametrize(
    ("kind", "field", "accepted", "refused"),
    [
        (
            messages.RangeRequest,
            "limit",
            {-(2**63): -(2**63), str(2**63 - 1): 2**63 - 1, "-5": -5, 2.0**53 - 1: 2**53 - 1},
            [-(2**63) - 1, 2**63, 2.0**53, -(2.0**53), 1.5, True, "", "1.0", []],
        ),
        (messages.MoveLeaderRequest, "targetID", {0: 0, 2**64 - 1: 2**64 - 1}, [-1, 2**64]),
        (messages.RangeRequest, "keys_only", {True: True, False: False}, [1, "true"]),
        (messages.RangeRequest, "sort_order", {"ASCEND": 1, "2": 2, 1: 1}, [3, 1.0, "ascend"]),
        (messages.AuthenticateRequest, "name", {"é": "é"}, [1, []]),
        (
            messages.RangeRequest,
            "key",
            {"": b"", "YQ": b"a", "YQ==": b"a", "YWI": b"ab", "YWJj": b"abc"},
            [1, "Y", "YQ=", "YWJj=", "YWJj====", "YW!!!!Jj"],
        ),
    ],
)
def test_json_value_is_accepted_only_within_its_type(kind, field, accepted, refused):
    def decode(value):
        return json_codec.decode(kind, json.dumps({"unknown": 1, field: value}).encode())

    for value, expected in accepted.items():
        assert decode(value) == [kind(**{field: expected})]
    for value in refused:
        with pytest.raises(EtcdError, match=f"{field}: expected"):
            decode(value)


def test_json_has_enums_by_name_large_integers_as_text_and_lists_as_arrays():
    for message, expected in [
        (messages.AlarmMember(memberID=1, alarm="NOSPACE"), {"memberID": "1", "alarm": "NOSPACE"}),
        (messages.LeaseTimeToLiveResponse(TTL=-1, keys=[b"a"]), {"TTL": "-1", "keys": ["YQ=="]}),
        (messages.HashResponse(hash=7), {"hash": 7}),
    ]:
        assert json.loads(json_codec.encode(message)) == expected


def test_front_checks_its_settings_before_it_listens():
    async def main(rig):
        [store] = await rig.cluster("a")
        for options, text in [
            *(({"progress_seconds": n}, "progress") for n in (0.009, math.inf, math.nan)),
            ({"allow_tls12": True}, "requires TLS"),
            ({"allow": {"app": ["read"]}}, "require TLS"),
            ({"advertise": ["http://a:1", "http://a:port"]}, "advertised URL"),
        ]:
            with pytest.raises(SettingsError, match=text):
                EtcdFront(store, "127.0.0.1:0", **options)
        with pytest.raises(TransportError, match="plain"):
            EtcdFront(store, "0.0.0.0:0")
        urls = ["http://a:1", "https://a:1"]
        EtcdFront(store, "0.0.0.0:0", plain_text=True, progress_seconds=0.01, advertise=urls)

    simulate(main)
