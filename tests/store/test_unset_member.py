"""The member with the unset fields is added to any JSON, and removed again."""

import json
import random
import tracemalloc

import msgspec
import pydantic
import pytest

from clusterconsensus.store.recipes.unset_member import NAME, with_member, without_member

PIECES = [*'"\\{}[],:\n0é', "{}", '":', ":{", NAME.decode()]


class Ignoring(pydantic.BaseModel):
    pass


class Strict(pydantic.BaseModel, extra="forbid"):
    pass


@pytest.mark.parametrize("model", [Ignoring(), Strict()], ids=repr)
def test_member_does_not_change_what_a_json_parser_reads(model):
    rng = random.Random(1)

    def text():
        return "".join(rng.choices(PIECES, k=rng.randrange(4)))

    def anything(depth):
        parts = [anything(depth - 1) for _ in range(rng.randrange(3) if depth else 0)]
        return rng.choice([parts, {text(): part for part in parts}, text(), -1.5])

    def known(members):
        return {key: part for key, part in members.items() if key != "clusterconsensus.unset"}

    for _ in range(300):
        value = [anything(2), {text(): anything(2)}]
        data = msgspec.json.encode(value)
        unset = [((text(), text()), [(), (text(), 7), (10, text())])]
        marked = with_member(model, data, unset)
        assert json.loads(marked, object_hook=known) == value
        assert without_member(marked) == (data, unset)
        assert without_member(data) == (data, [])


def test_long_member_needs_memory_in_proportion_to_its_paths():
    unset = [(("name",), [(index,) for index in range(10_000, 15_000)])]
    marked = with_member(Ignoring(), b"[" + b"0," * 20_000 + b'{"name":null}]', unset)
    tracemalloc.start()
    try:
        assert with_member(Ignoring(), without_member(marked)[0], unset) == marked
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20 * len(marked)
