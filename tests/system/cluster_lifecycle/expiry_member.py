"""A store member whose lease timers can skip time. It also runs with the previous release."""

import asyncio
import hashlib
import time

from clusterconsensus import Participant, Settings, TcpTransport
from clusterconsensus.store import StoreCodec, StoreOnParticipant, StoreState
from clusterconsensus.store.model import operations
from tests.system.cluster_lifecycle.upgrade_member import launch, obey, serve


async def main(order):
    state, skipped = StoreState(), []
    participant = Participant(
        cluster="store",
        member=order["id"],
        members=order["members"],
        state=state,
        codec=StoreCodec(),
        directory=order["directory"],
        transport=TcpTransport(order["address"]),
        settings=Settings(heartbeat_seconds=0.04, election_timeout_seconds=0.4, retry_seconds=0.2),
    )
    store = StoreOnParticipant(participant, state, clock=lambda: time.monotonic() + sum(skipped))

    async def handle(command):
        match command["do"]:
            case "fill":
                await participant.wait_for_master()
                await store.put("lasting", "", ttl=10 * command["ttl"])
                keys = [f"session/{number}" for number in range(command["count"])]
                await asyncio.gather(*(store.put(key, "", ttl=command["ttl"]) for key in keys))
                await store.counter("rate", ttl=command["ttl"]).add()
                await store.change(operations.GrantLease(7, command["ttl"]))
                await store.put("leased", "", lease=7)
            case "delete":
                await store.delete(command["key"])
            case "skip":
                skipped.append(command["seconds"])
            case "transfer":
                await participant.transfer_master(command["to"])
            case "look":
                snapshot = b"".join(state.snapshot())
                return {
                    "keys": len(state.space.keys),
                    "leases": len(state.leases),
                    "age": min(each.age_ms for each in state.leases.values()) / 1000,
                    "clock": getattr(state.leases, "clock_ms", 0) / 1000,
                    "format": snapshot[5],
                    "digest": hashlib.sha256(snapshot).hexdigest(),
                }
        return await obey(command, participant)

    async with participant, store:
        await serve(handle)


if __name__ == "__main__":
    launch(main)
