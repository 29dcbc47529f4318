"""A member that can have no peer opens no port for peers."""

import asyncio

import pytest

from clusterconsensus import Machine, Participant
from clusterconsensus.store import Store
from clusterconsensus.transport.tcp import incoming
from clusterconsensus.transport.tcp.transport import default_transport
from tests.participant.helpers import Ports

ALONE = {"a": "127.0.0.1:0"}


class Empty(Machine):
    count: int = 0


@pytest.fixture
def listened(monkeypatch):
    """The addresses at which the transports have listened."""
    addresses = []
    listen = incoming.listen

    async def recording(loop, address, backlog):
        addresses.append(address)
        return await listen(loop, address, backlog)

    monkeypatch.setattr(incoming, "listen", recording)
    return addresses


@pytest.mark.essential
@pytest.mark.parametrize("shared", [False, True])
def test_store_with_only_a_directory_opens_no_port(tmp_path, monkeypatch, listened, shared):
    async def main():
        async with Store.from_env(shared=shared) as store:
            await store.put("color", "red")

    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
    asyncio.run(main())
    assert not listened


def test_participant_with_port_0_opens_no_port(tmp_path, listened):
    async def main():
        options = {"cluster": "c", "member": "a", "members": ALONE, "directory": tmp_path}
        async with Participant(state=Empty(), **options) as participant:
            await participant.wait_for_master()

    asyncio.run(main())
    assert not listened


def test_member_with_port_0_listens_at_an_explicit_address(tmp_path, listened):
    async def main(address):
        transport = default_transport(ALONE["a"], listen=address)
        async with Store("a", members=ALONE, directory=tmp_path, transport=transport):
            assert listened == [address]

    with Ports() as ports:
        asyncio.run(main(ports.take()))
