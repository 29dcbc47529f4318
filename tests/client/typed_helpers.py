"""A member of a class, and a client for it."""

import contextlib

from clusterconsensus import (
    Participant,
)
from clusterconsensus.client import Client
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY
from tests.support.patience import PATIENCE


@contextlib.asynccontextmanager
async def serving(directory, state):
    with Ports() as ports:
        address = ports.take()
        options = {"member": "a", "members": {"a": address}, "settings": STEADY}
        transport = HttpTransport(address)
        async with (
            Participant(
                cluster="shop", state=state, directory=directory, transport=transport, **options
            ) as member,
            Client(address, "shop", timeout=PATIENCE) as client,
        ):
            await member.wait_for_master()
            yield member, client
