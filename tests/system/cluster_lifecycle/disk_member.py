"""A member process with a ``DiskState``, for this version and for 0.12.0."""

from clusterconsensus import Member, Participant, Settings
from clusterconsensus.runtime.versions.repair import schedule
from tests.runtime.disk_state.states import Ledger
from tests.system.cluster_lifecycle import upgrade_member


class Flaky(Ledger):
    """A ledger whose next ``failures`` digests raise."""

    failures = 0

    def state_digest(self):
        self.calls.append("state_digest")
        if self.failures:
            self.failures -= 1
            raise OSError("too many open files")
        return super().state_digest()


async def obey(command, participant):
    match command["do"]:
        case "submit":
            return {"count": await participant.submit(1)}
        case "read":
            return {"count": sum(await participant.read(Ledger.amounts))}
        case "transfer":
            await participant.transfer_master(command["id"])
        case "fail":
            participant.state.calls.clear()
            participant.state.failures = command["times"]
        case "calls":
            return {"result": participant.state.calls}
        case "divergences":
            return {"result": participant.status().divergences}
    return await upgrade_member.obey(command, participant)


async def main(order):
    schedule.PERIOD_TIMEOUTS = 0.02
    schedule.PERIODIC_SHARE = 0.5
    async with Participant(
        cluster="shop",
        member=Member(order["id"], order["address"]),
        state=Flaky(),
        directory=order["directory"],
        settings=Settings(heartbeat_seconds=0.04, election_timeout_seconds=2, segment_bytes=65_536),
    ) as participant:
        await upgrade_member.serve(lambda command: obey(command, participant))


if __name__ == "__main__":
    upgrade_member.launch(main)
