"""A replicated class on three members, behind a web server with several workers.

::

    pip install '.[http]' flask gunicorn
    for name in a b c; do python examples/box_office.py $name & done
    gunicorn --pythonpath examples -w 4 -b 127.0.0.1:8000 box_office:app &

    curl -X POST 127.0.0.1:8000/seats/12/ada    # holds seat 12 for a minute, and returns an id
    curl -X POST 127.0.0.1:8000/tickets/12/ID   # buys it
    curl         127.0.0.1:8000/seats

Kill any member, even the master: no ticket is lost, and no seat is sold twice. The routes have no
authentication, and between real hosts the members need certificates: see
docs/operating/security.md.
"""

import asyncio
import contextlib
import os
import signal
import sys
import time
from dataclasses import dataclass, replace
from uuid import UUID, uuid4

from flask import Flask

from clusterconsensus import (
    ApplyError,
    ConsensusError,
    Machine,
    Participant,
    Refusal,
    Table,
    query,
    sync,
)
from clusterconsensus.transport.http import HttpTransport

ADDRESSES = os.environ.get("ADDRESSES", "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")
MEMBERS = dict(zip("abc", ADDRESSES.split(","), strict=True))
HOLD_SECONDS = float(os.environ.get("HOLD_SECONDS", "60"))

# -- the class, which members and workers both import


class SeatTaken(Refusal):
    """Another customer holds the seat, or has bought it."""


class NotHeld(Refusal):
    """The hold has expired, or is another customer's."""


@dataclass(frozen=True)
class Booking:
    id: UUID
    customer: str
    expires: float | None  # None once it is paid


class BoxOffice(Machine):
    seats: Table[int, Booking] = {}  # noqa: RUF012 (each instance gets its own copy)

    def hold(self, seat: int, customer: str, id: UUID, seconds: float) -> Booking:
        if seat in self.seats:
            raise SeatTaken(f"seat {seat} is taken")
        self.seats[seat] = Booking(id, customer, self.context.time + seconds)
        return self.seats[seat]

    def buy(self, seat: int, id: UUID) -> Booking:
        booking = self.seats.get(seat)
        if booking is None or booking.id != id:
            raise NotHeld(f"seat {seat} is not held under this id")
        self.seats[seat] = replace(booking, expires=None)
        return self.seats[seat]

    def release_expired(self) -> None:
        for seat in self.expired(self.context.time):
            del self.seats[seat]

    def expired(self, now: float) -> list[int]:
        return [seat for seat, each in self.seats.items() if each.expires and each.expires <= now]

    @query
    def customers(self) -> dict[int, str]:
        return {seat: booking.customer for seat, booking in self.seats.items()}


# -- the web workers

client = sync.Client(ADDRESSES, "box-office")  # each worker connects at its first request
app = Flask(__name__)


@app.post("/seats/<int(max=9999):seat>/<string(maxlength=100):customer>")
def hold(seat, customer):
    return {"id": client.call(BoxOffice.hold, seat, customer, uuid4(), HOLD_SECONDS).id}, 201


@app.post("/tickets/<int(max=9999):seat>/<uuid:id>")
def buy(seat, id):
    return {"seat": seat, "customer": client.call(BoxOffice.buy, seat, id).customer}, 201


@app.get("/seats")
def list_seats():
    return client.read(BoxOffice.customers)


@app.errorhandler(Refusal)
def refused(error):
    return {"error": str(error)}, 409


@app.errorhandler(ApplyError)
def failed(error):  # a bug in a method, whose traceback is in a member's log
    return {"error": "internal error"}, 500


@app.errorhandler(ConsensusError)
def unavailable(error):
    return {"error": str(error), "outcome": error.outcome}, 503


# -- the members


async def release_expired_holds(member):
    while True:
        await asyncio.sleep(1)
        with contextlib.suppress(ConsensusError):  # the next round tries again
            # A new master's copy may lag, so read instead of using member.state.
            if member.is_master and await member.read(lambda box: box.expired(time.time())):
                await member.call(BoxOffice.release_expired)


async def main(name):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with Participant(
        cluster="box-office",
        member=name,
        members=MEMBERS,
        state=BoxOffice(),
        directory=f"~/box-office-data/{name}",
        transport=HttpTransport(MEMBERS[name]),  # clients use the same port
    ) as member:
        releasing = asyncio.create_task(release_expired_holds(member))
        try:
            await member.wait_closed()
        finally:
            releasing.cancel()


if __name__ == "__main__":
    with contextlib.suppress(asyncio.CancelledError, KeyboardInterrupt):
        asyncio.run(main(sys.argv[1]))
