"""A member process with each kind of state, for this version and the previous release."""

import asyncio
import json
from itertools import accumulate

from clusterconsensus import Machine, Participant
from clusterconsensus.store import Store
from tests.runtime.disk_state.states import Ledger
from tests.system.cluster_lifecycle import upgrade_member
from tests.system.cluster_lifecycle.application import SETTINGS


class Links(Machine, atomic_since=None):
    links: dict[str, int] = {}  # noqa: RUF012

    def add(self, value: int) -> str:
        link = f"{self.context.uuid()}/{self.context.random.getrandbits(32)}"
        self.links[link] = value
        return link


class CustomLinks:
    def __init__(self):
        self.links = {}

    def apply(self, change, context):
        link = str(context.uuid())
        self.links[link] = change
        return link

    def snapshot(self):
        return json.dumps(self.links).encode()

    def install(self, snapshot):
        self.links = json.loads(snapshot.read())


def start(kind, member, **options):
    """Return a member, a function that adds a value under a new key, and one that reads all."""
    if kind == "store":
        store = Store(member, **options)
        values = store.map("values", int)

        async def add(value):
            key = str(await store.counter("keys").add())
            await values.set(key, value)
            return key

        return store, add, values.items
    state = {"class": Links, "custom": CustomLinks, "disk": Ledger}[kind]()
    participant = Participant(cluster="shop", member=member, state=state, **options)

    def copy(state):
        if kind == "disk":  # its result is the sum so far
            return dict(zip(accumulate(state.amounts()), state.amounts(), strict=True))
        return dict(state.links)

    def add(value):
        return participant.call(Links.add, value) if kind == "class" else participant.submit(value)

    return participant, add, lambda: participant.read(copy)


async def main(order):
    options = {"members": order["members"], "directory": order["directory"], "settings": SETTINGS}
    service, add, read = start(order["kind"], order["id"], **options)
    participant = getattr(service, "participant", service)

    async def obey(command):
        match command["do"]:
            case "add":
                keys = await asyncio.gather(*map(add, command["values"]))
                return {"result": dict(zip(keys, command["values"], strict=True))}
            case "read":
                return {"result": dict(await read())}
            case "divergences":
                return {"result": participant.status().divergences}
        return await upgrade_member.obey(command, participant)

    async with service:
        await upgrade_member.serve(obey)


if __name__ == "__main__":
    upgrade_member.launch(main)
