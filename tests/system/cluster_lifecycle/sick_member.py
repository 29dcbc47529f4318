"""A member whose state fails while a file exists. It runs on released versions too."""

import errno
import os

from clusterconsensus import Participant, Settings
from tests.system.cluster_lifecycle.upgrade_member import Counter, launch, obey, serve


class Volume(Counter):
    def __init__(self, marker):
        super().__init__()
        self.marker = marker

    def apply(self, change, context):
        if os.path.exists(self.marker):
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().apply(change, context)


async def main(order):
    participant = Participant(
        cluster="shop",
        member=order["id"],
        members=order["members"],
        state=Volume(f"{order['directory']}.full"),
        directory=order["directory"],
        settings=Settings(election_timeout_seconds=2, disk_timeout_seconds=10, slow_disk_seconds=5),
    )

    async def handle(command):
        if command["do"] == "lead":
            await participant.transfer_master(order["id"])
        return await obey(command, participant)

    async with participant:
        await serve(handle)


if __name__ == "__main__":
    launch(main)
