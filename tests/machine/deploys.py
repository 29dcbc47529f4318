"""Edits of the application in ``versions``, and the steps that deploy them."""

from msgspec.structs import replace

from tests.machine.versions import summary
from tests.participant.helpers import STEADY, cluster

LOG_ONLY = replace(STEADY, snapshot_on_close=False, snapshot_replay_seconds=3600)
NOTE = 'note: str = "none"'
NEW_FIELD = (NOTE, NOTE + '\n    currency: str = "EUR"')
NEW_METHOD = ("    def count", "    def clear(self):\n        self.total = 0\n\n    def count")
REQUIRED_FIELD = ("cents: int\n", "cents: int\n    currency: str\n")


def content(base):
    return {path.name: path.read_bytes() for path in (base / "a").iterdir() if path.name != "lock"}


async def reopen(base, state, query=summary, settings=STEADY):
    async with cluster(base, settings=settings) as members:
        return await (await members.start("a", state=state)).read(query)


async def form_cluster(members, app):
    await members.form("a", state=app.Shop())
    for name in "bc":
        await members.start(name, state=app.Shop())
        await members["a"].add_participant(members.member(name))


async def deploy(members, name, state):
    await members.stop(name)
    await (await members.start(name, state=state)).read(vars)
