"""Real processes that are given the same list of members, and killed while they form a cluster."""

import asyncio
import random
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.support.patience import PATIENCE, until
from tests.system.cluster_lifecycle.children import Group, RefusedError, check

pytestmark = pytest.mark.skipif(
    not hasattr(signal, "SIGKILL"), reason="there is no kill -9 on this system"
)


async def form_in_trouble(group: Group) -> None:
    """Start the members one after the other, and kill each once at some moment, until then."""

    async def live(name: str) -> None:
        rng = group.chance.random
        await asyncio.sleep(rng() * 0.3)
        await group.start(name)
        await asyncio.sleep(rng() * 0.2)
        await group.kill(name)
        await group.start(name)

    await asyncio.gather(*map(live, group.names))


@pytest.mark.slow
def test_cluster_forms_from_member_list_despite_kills_and_disk_loss(tmp_path: Path) -> None:
    """The cluster forms despite the kills. A member that loses its disk neither bootstraps nor
    acknowledges. Finally all restart at new addresses."""
    seed = random.randrange(1, 1_000_000)

    async def main() -> None:
        group = Group(tmp_path, "abc", seed, listed=True)
        try:
            async with asyncio.timeout(PATIENCE):
                await form_in_trouble(group)
                for child in group.running.values():
                    await child.ask("write")
                await group.progress()
                await group.kill("a")
                shutil.rmtree(group.directory("a"))
                await group.progress("b", "c")
                wiped = await group.start("a")
                await wiped.ask("write")
                await group.progress("b", "c")
                assert wiped.acknowledged == 0
                with pytest.raises(RefusedError, match="form their cluster by themselves"):
                    await wiped.ask("found")
                await until(lambda: "replace_participant(Member('a'" in group.logs())
                await group.running["b"].ask("replace", id="a", address=group.addresses["a"])
                await group.progress()
                await group.kill(*group.names)
                group.addresses = {name: group.take_address(name) for name in group.names}
                await group.restart(*group.names)
                await group.progress()
                check(group, await group.finish())
        except BaseException:
            print(f"seed {seed}\n{group.logs()}", file=sys.stderr)
            raise
        finally:
            await group.close()

    asyncio.run(main())
