"""The seats and claim slots of one process, as another process of the worker sees them."""

import asyncio
import warnings

import pytest

from clusterconsensus.store.running.permit import Permit
from tests.harness.forks import Fork


def permit_of(file, seats):
    permit = Permit(file.fileno())
    permit.seats = {b"mails": seats, b"reports": seats}
    return permit


def available(file, name, limit):
    """Return whether another process gets a seat of a queue at once, and whether a claim slot."""

    async def probe():
        permit = permit_of(file, limit)
        seat = asyncio.create_task(permit.acquire(name))
        await asyncio.sleep(0)
        return 4 + 2 * seat.done() + permit.take_claim_slot(name, limit)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # other tests may have left threads
        with Fork(lambda: asyncio.run(probe())) as child:
            return divmod(child.wait() - 4, 2)


@pytest.mark.essential
@pytest.mark.parametrize("limit", [1, 2])
def test_process_keeps_its_seat_until_the_job_ends_and_its_slot_while_it_claims(tmp_path, limit):
    has_room = limit > 1
    with (tmp_path / "locks").open("w+b") as file:
        permit = permit_of(file, limit)
        asyncio.run(permit.acquire(b"mails"))
        assert permit.take_claim_slot(b"mails", limit)
        assert available(file, b"mails", limit) == (has_room, has_room)
        assert available(file, b"reports", limit) == (True, True)
        permit.return_claim_slot(b"mails")
        assert available(file, b"mails", limit) == (has_room, True)
        permit.release(b"mails")
        assert available(file, b"mails", limit) == (True, True)
