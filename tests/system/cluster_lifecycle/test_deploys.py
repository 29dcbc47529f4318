"""Three processes go through successive deploys of a changed class, under load."""

import asyncio
import random

import pytest

from tests.support.searches import how_many
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import ask, run

RECEIPTS = (
    *("total: int = 5", "total: int = 5\n    receipts: list[int] = []"),
    *("rebate: int) -> None", "rebate: int) -> tuple[int, int]"),
    "+ FEE\n",
    "+ FEE\n        self.receipts.append(self.total)\n"
    "        return len(self.receipts) - 1, self.total\n",
)
NOTE = 'note: str = "none"'
FIELD = (NOTE, NOTE + '\n    currency: str = "EUR"')
METHOD = ("    def count", "    def clear(self):\n        self.total = 0\n\n    def count")
RETIRED = (NOTE, "", "(Machine", '(Machine, retired=["Order.note"]')
FEE = ("FEE = 1", "FEE = 2")
DEPLOYS = [
    FIELD,
    (),  # a rollback
    (*FIELD, *METHOD),
    (*FIELD, *METHOD, *FEE),  # other results
    (*FIELD, *METHOD),  # their rollback
    (*FIELD, "[order] * copies", "[Order(order.cents + 1)] * copies"),  # another state only
    (*FIELD, "int = 5", "int = 5\n    tax: int = 19"),
    (*FIELD, *RETIRED),
    (*FIELD, *RETIRED, "cents - rebate", "cents + rebate"),
    (*FIELD, *RETIRED, *FEE),
]


@pytest.mark.slow
@pytest.mark.search
def test_successive_deploys_keep_every_acknowledged_result(tmp_path):
    rng, receipts, rounds = random.Random(1), [], []

    async def story(group):
        async def work(name, restarting):
            while True:
                receipts.extend(await ask(group, name, "work"))  # raises if a call fails
                rounds.append(name)
                if (await asyncio.wait([restarting], timeout=0.02))[0]:  # limits the load
                    return

        async def restart(name):
            await group.running.pop(name).leave()
            await group.start(name)

        group.program = "tests.system.cluster_lifecycle.application"
        options = {"edits": RECEIPTS}
        group.arguments = {"kind": "deployed", "members": group.addresses, "options": options}
        await asyncio.gather(*map(group.start, "abc"))
        for edits in DEPLOYS[: how_many(4, len(DEPLOYS))]:
            options["edits"] = RECEIPTS + edits
            for name in rng.sample("abc", 3):
                restarting = asyncio.create_task(restart(name))
                others = [work(other, restarting) for other in "abc" if other != name]
                await asyncio.gather(restarting, *others)
                await work(name, restarting)
        first, *others = [await ask(group, name, "dump") for name in "abc"]
        assert others == [first, first]
        assert sorted(map(tuple, receipts)) == list(enumerate(first[0]))
        assert len(first[2]) == len(rounds)

    run(tmp_path, "abc", SOURCE, story, patience=4)
