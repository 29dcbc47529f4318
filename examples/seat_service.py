"""Seat reservations: a replicated class behind FastAPI, with a member in each server.

::

    pip install '.[http]' fastapi
    uvicorn --app-dir examples seat_service:app

    curl -X PUT 127.0.0.1:8000/holds/12/ada      # holds seat 12 for a minute
    curl -X PUT 127.0.0.1:8000/tickets/12/ada    # buys it
    curl        127.0.0.1:8000/seats/12

docs/classes/service.md explains the program, runs three members, and has its unit test.
"""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Annotated

from fastapi import FastAPI, Path, Request
from fastapi.responses import JSONResponse

from clusterconsensus import (
    ApplyError,
    ConsensusError,
    InvalidChangeError,
    Machine,
    Participant,
    Refusal,
    query,
)
from clusterconsensus.admin import Admin

# -- the replicated class


class SeatUnavailable(Refusal):
    """The customer cannot have this seat."""


@dataclass
class Booking:
    customer: str
    expires: float | None  # None once it is bought


class Seats(Machine):
    bookings: dict[int, Booking] = {}  # noqa: RUF012 (each instance gets its own copy)

    def hold(self, seat: int, customer: str, seconds: float) -> Booking:
        if self.owner(seat) not in (None, customer):
            raise SeatUnavailable(f"seat {seat} is taken")
        return self.bookings.setdefault(seat, Booking(customer, self.context.time + seconds))

    def buy(self, seat: int, customer: str) -> Booking:
        if self.owner(seat) != customer:
            raise SeatUnavailable(f"you do not hold seat {seat}")
        self.bookings[seat].expires = None
        return self.bookings[seat]

    def sweep(self) -> None:
        for seat in self.expired(self.context.time):
            del self.bookings[seat]

    @query
    def owner(self, seat: int) -> str | None:
        return self.bookings[seat].customer if seat in self.bookings else None

    @query
    def expired(self, now: float) -> list[int]:
        bookings = self.bookings.items()
        return [seat for seat, each in bookings if each.expires and each.expires <= now]


# -- the member

NAME = os.environ.get("MEMBER", "a")
MEMBERS = os.environ.get("MEMBERS", "a=127.0.0.1:7001")
ADMINS = os.environ.get("ADMINS", f"{NAME}=127.0.0.1:7200")
HOLD_SECONDS = float(os.environ.get("HOLD_SECONDS", "60"))

member = Participant(  # opens no file or port until it starts
    cluster="seats",
    member=NAME,
    members=dict(each.split("=") for each in MEMBERS.split(",")),
    state=Seats(),
    directory=f"~/seats-data/{NAME}",
)


async def expire_holds() -> None:
    while True:
        await asyncio.sleep(1)
        if not member.is_master:
            continue
        with suppress(ConsensusError):  # the next round tries again
            if await member.read(Seats.expired, time.time()):
                await member.call(Seats.sweep)


async def exit_with_member() -> None:
    with suppress(Exception):  # the end of the lifespan raises it again
        await member.wait_closed()
    signal.raise_signal(signal.SIGTERM)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    admins = dict(each.split("=") for each in ADMINS.split(","))
    async with Admin(member, address=admins[NAME], others=admins), member:
        tasks = [asyncio.create_task(expire_holds()), asyncio.create_task(exit_with_member())]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()


# -- the routes

app = FastAPI(lifespan=lifespan)
Seat = Annotated[int, Path(ge=1, le=9999)]
Customer = Annotated[str, Path(max_length=100)]


@app.put("/holds/{seat}/{customer}")
async def hold(seat: Seat, customer: Customer) -> Booking:
    return await member.call(Seats.hold, seat, customer, HOLD_SECONDS, timeout=5)


@app.put("/tickets/{seat}/{customer}")
async def buy(seat: Seat, customer: Customer) -> Booking:
    return await member.call(Seats.buy, seat, customer, timeout=5)


@app.get("/seats/{seat}")
async def show(seat: Seat) -> dict[str, str | None]:
    return {"customer": await member.read(Seats.owner, seat, timeout=5)}


@app.exception_handler(ConsensusError)
async def handle_error(request: Request, error: ConsensusError) -> JSONResponse:
    if isinstance(error, Refusal):
        return JSONResponse({"error": str(error)}, 409)
    if isinstance(error, ApplyError | InvalidChangeError):
        raise error  # a bug: the server logs it, and responds with 500
    return JSONResponse({"error": error.code, "outcome": error.outcome}, 503, {"Retry-After": "1"})
