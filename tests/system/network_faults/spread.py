"""A cluster whose members run on test hosts."""

import asyncio
from pathlib import Path

from tests.system.cluster_lifecycle.children import Group
from tests.system.cluster_lifecycle.member import SETTINGS
from tests.system.network_faults.hosts import Hosts

STEADY_SECONDS = 3 * SETTINGS.election_timeout_seconds
"""How long a master must have stayed."""


class Spread(Group):
    """A group with a host for each member."""

    def __init__(self, base: Path, hosts: Hosts) -> None:
        self.hosts = hosts
        names = "".join(hosts.names)
        options = {name: {"plain_text": True} for name in names}  # nobody else is on this net
        super().__init__(base, names, 1, lanes=1, options=options)

    def take_address(self, name: str) -> str:
        return self.hosts.address(name)

    def launcher(self, name: str) -> list[str]:
        return self.hosts.inside(name)

    async def steady(self) -> str:
        """Wait for a stable master and return its name. The members that it reaches must be a
        majority, follow it, and have had changes acknowledged meanwhile."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(0.1)
            master = await self.master()
            names = self.hosts.linked(master)
            if 2 * len(names) <= len(self.names):
                continue
            since = loop.time()
            progress = asyncio.ensure_future(self.progress(*names))
            try:
                while await self.leads(master, names):
                    if progress.done() and loop.time() > since + STEADY_SECONDS:
                        return master
                    await asyncio.sleep(0.1)
            finally:
                progress.cancel()

    async def leads(self, master: str, names: str) -> bool:
        """Whether all of these members follow this one."""
        reported = [await self.running[name].ask("status") for name in names]
        return {status["master"] for status in reported} == {master}


def others(group: Spread, *names: str) -> str:
    return "".join(name for name in group.names if name not in names)
