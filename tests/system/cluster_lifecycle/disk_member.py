"""A member process with a ``DiskState``, for this version and the previous release."""

from clusterconsensus import Member, Participant, Settings
from tests.runtime.disk_state.states import Ledger
from tests.system.cluster_lifecycle import upgrade_member


async def obey(command, participant):
    match command["do"]:
        case "submit":
            return {"count": await participant.submit(1)}
        case "read":
            return {"count": sum(await participant.read(Ledger.amounts))}
        case "transfer":
            await participant.transfer_master(command["id"])
        case "calls":
            return {"result": participant.state.calls}
    return await upgrade_member.obey(command, participant)


async def main(order):
    async with Participant(
        cluster="shop",
        member=Member(order["id"], order["address"]),
        state=Ledger(),
        directory=order["directory"],
        settings=Settings(heartbeat_seconds=0.04, election_timeout_seconds=2, segment_bytes=65_536),
    ) as participant:
        await upgrade_member.serve(lambda command: obey(command, participant))


if __name__ == "__main__":
    upgrade_member.launch(main)
