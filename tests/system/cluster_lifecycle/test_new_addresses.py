"""Real processes restart at new addresses, as recreated containers do. With an updated member list,
they keep every acknowledged write.
"""

import asyncio
import random
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.children import Group, check
from tests.transport import certificates

pytestmark = pytest.mark.skipif(
    not hasattr(signal, "SIGKILL"), reason="there is no kill -9 on this system"
)


Move = Callable[[Group], Awaitable[None]]


async def all_at_once(group: Group) -> None:
    """Move all members at once, so that none knows the others' new addresses."""
    await group.kill(*group.names)
    await group.restart(*group.names)


async def one_at_a_time(group: Group) -> None:
    """Move one member at a time, while the others still have the old list and addresses."""
    for name in group.chance.sample(group.names, len(group.names)):
        await group.kill(name)
        await group.restart(name)
        await group.progress()


@pytest.mark.slow
@pytest.mark.parametrize("move", [all_at_once, one_at_a_time])
@pytest.mark.parametrize("protection", ["plain", "tls"])
def test_members_restarted_at_new_addresses_keep_all_writes(
    move: Move, protection: str, tmp_path: Path
) -> None:
    seed = random.randrange(1, 1_000_000)
    options: dict[str, dict[str, object]] = {name: {} for name in "abc"}
    if protection == "tls":
        for name in options:
            place = tmp_path / f"{name}.secrets"
            certificates.write(place, certificates.names_of(name))
            options[name]["tls"] = str(place)

    async def main() -> None:
        group = Group(tmp_path, "abc", seed, listed=True, options=options)
        try:
            async with asyncio.timeout(PATIENCE):
                await group.restart(*group.names)
                await group.progress()
                group.addresses = {name: group.take_address(name) for name in group.names}
                await move(group)
                await group.progress()
                check(group, await group.finish())
        except BaseException:
            print(f"seed {seed}\n{group.logs()}", file=sys.stderr)
            raise
        finally:
            await group.close()

    asyncio.run(main())
