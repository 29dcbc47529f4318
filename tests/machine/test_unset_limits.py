"""The list of unset fields makes no legal value too large, and needs no encodable key."""

import random
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, create_model

from clusterconsensus import InvalidChangeError, Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.codec.models import decode_as, encode
from clusterconsensus.codec.unset import find_unset, restore_unset
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.jobs import Jobs
from clusterconsensus.machine import call
from clusterconsensus.runtime.change_encoder import ChangeEncoder
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.testing import BlockingTemporaryStore
from tests.client.typed_helpers import serving
from tests.machine.helpers import NOW, holding, restarted
from tests.participant.helpers import run
from tests.support.patience import PATIENCE


class Patch(BaseModel, frozen=True):
    text: str = ""
    n: int = 0


class Rota(BaseModel):
    on_call: dict[ZoneInfo, list[Patch]]
    spare: frozenset[Patch] = frozenset()


class Desk(Machine):
    def given(self, patches: dict[str, Patch]) -> int:
        return sum(len(each.model_fields_set) for each in patches.values())

    def echo(self, rota: Rota) -> Rota:
        assert rota.on_call[ZoneInfo("UTC")][0].model_fields_set == {"n"}
        return rota


def given(value):
    return msgspec.to_builtins(value, enc_hook=lambda each: each.model_dump(exclude_unset=True))


@pytest.fixture(scope="module")
def store():
    with BlockingTemporaryStore() as opened:
        yield opened


@pytest.mark.parametrize("seed", range(10))
def test_compact_list_restores_the_same_fields(seed):
    rng = random.Random(seed)

    def patches():
        choices = [{}, {"n": 0}, {"text": "", "n": 1}]
        return [Patch(**rng.choice(choices)) for _ in range(rng.randrange(4))]

    sent = {f"key {n}": patches() for n in range(rng.choice([3, 64, 65, 100]))}
    arrived = decode_as(encode(sent), dict[str, list[Patch]])
    restore_unset(
        arrived, msgspec.json.decode(msgspec.json.encode(find_unset(sent, is_compact=True)))
    )
    assert given(arrived) == given(sent)


@pytest.mark.parametrize("text", ["", "not base64", "AAAA", "eJwrycgsVgAAB2EB2Q==", "é"])
def test_malformed_compact_list_is_skipped(text):
    patch = Patch(n=1)
    restore_unset(patch, [((), [(text,)])])
    assert patch.model_fields_set == {"n"}


def test_call_near_the_limit_keeps_its_unset_fields():
    patches = {f"key {n}": Patch(n=n) for n in range(300)}
    bare = len(encode(["given", [patches], {}]))
    _, change = call(Desk(), Desk.given, [patches], {})
    codec = MsgpackCodec()

    def encoded(limit):
        return ChangeEncoder(Desk(), codec, limit, lambda: FEATURE_LEVEL).encode(change, "the call")

    assert Desk().apply(codec.decode_change(encoded(bare + 120)), NOW) == 300
    with pytest.raises(InvalidChangeError, match="max_change_bytes"):
        encoded(bare - 1)


@pytest.mark.slow
def test_call_of_a_member_or_client_near_the_limit_keeps_its_unset_fields(tmp_path):
    patches = {f"{n:0100}": Patch(text="x" * 3_000) for n in range(1_340)}

    async def main():
        async with serving(tmp_path, Desk()) as callers:
            size = len(encode(patches))
            assert size < callers[0].settings.max_change_bytes < size + 100 * len(patches)
            for caller in callers:
                assert await caller.call(Desk.given, patches) == len(patches)

    run(main())


@pytest.mark.slow
def test_value_of_a_map_or_queue_near_the_limit_keeps_its_unset_fields(store):
    sent = [Patch(text="x" * 1_000) for _ in range((MAX_VALUE_BYTES - 120) // 1_018)]
    store.map("large", list[Patch]).set("a", sent)
    assert given(store.map("large", list[Patch]).get("a")) == given(sent)
    store.queue("large", list[Patch]).put(sent)
    with store.queue("large", list[Patch]).take(timeout=PATIENCE) as entry:
        assert given(entry.value) == given(sent)


@pytest.mark.slow
def test_task_with_long_paths_to_its_models_keeps_their_unset_fields(store):
    name = "a_long_name" * 100
    holder = create_model("Holder", **{name: list[Patch]})
    sent = holder(**{name: [Patch(n=n) for n in range(2_000)]})

    @Jobs(store).task(name="echo", max_tries=1)
    def echo(value: holder) -> holder:
        return value

    result = echo.enqueue(sent)
    store.run_until_empty(echo)
    assert given(result.wait(PATIENCE)) == given(sent)


ROTA = Rota(on_call={"UTC": [Patch(n=1)], "Asia/Tokyo": [Patch()]}, spare={Patch(text="a")})


def test_model_with_time_zones_as_keys_passes_through_a_map_and_a_task(store):
    @Jobs(store).task(name="rota", queue="rota", max_tries=1)
    def echo(rota: Rota) -> Rota:
        return rota

    store.map("rotas", Rota).set("a", ROTA)
    result = echo.enqueue(ROTA)
    store.run_until_empty(echo)
    for arrived in (store.map("rotas", Rota).get("a"), result.wait(PATIENCE)):
        assert arrived == ROTA
        assert arrived.on_call[ZoneInfo("UTC")][0].model_fields_set == {"n"}


def test_model_with_time_zones_as_keys_passes_through_a_call_and_a_snapshot(tmp_path):
    async def main():
        async with serving(tmp_path, Desk()) as callers:
            for caller in callers:
                assert await caller.call(Desk.echo, ROTA) == ROTA

    run(main())
    assert restarted(holding(Rota | None, ROTA)).value == ROTA
