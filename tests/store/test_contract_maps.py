"""The contract of mirrors and pydantic models on every kind of store."""

from datetime import date

import pydantic
import pytest

from clusterconsensus import ParticipantClosedError
from tests.store import contract
from tests.store.contract import at_every_point, on
from tests.store.virtual import hold
from tests.support.patience import until


class Offer(pydantic.BaseModel):
    percent: int = pydantic.Field(le=100, alias="percentOff")
    ends: date = date(2030, 1, 1)


@pytest.mark.slow
@on(*contract.ALL)
async def test_mirror_follows_its_map_until_it_is_closed(setup):
    values = setup.other.map("x", int)
    await values.set("a", 1)
    block = setup.store.map("x", int).mirror()
    async with block as mirror:
        assert (mirror["a"], mirror.get("b"), list(mirror)) == (1, None, ["a"])
        revision = await values.set("b", 2)
        await until(lambda: "b" in mirror)
        assert (mirror.revision, list(mirror.values())) == (revision, [1, 2])
        await setup.other.delete_range("map/x/")
        await block.refresh()
        assert not mirror
    with pytest.raises(ParticipantClosedError, match="closed"):
        mirror.get("a")


@pytest.mark.slow
@on(*contract.ASYNCHRONOUS)
async def test_mirror_can_be_cancelled_anywhere(setup):
    values = setup.store.map("x", int)
    await at_every_point(
        setup, lambda point: contract.cancel_at(point, hold(values.mirror(), 0.01))
    )


@pytest.mark.slow
@on(*contract.ALL)
async def test_maps_hold_pydantic_models(setup):
    offer = Offer(percentOff=10)
    for kind, wrap in ((Offer, lambda each: each), (list[Offer], lambda each: [each])):
        offers = setup.store.map("x", kind)
        assert await offers.replace("tea", wrap(offer), 0)
        for invalid in (offer.model_copy(update={"percent": 101}), {"percent": "many"}):
            with pytest.raises(ValueError, match="percent"):
                await offers.set("tea", wrap(invalid))
        async with offers.mirror() as mirror:
            assert mirror["tea"] == await offers.get("tea") == wrap(offer)
        await offers.delete("tea")
