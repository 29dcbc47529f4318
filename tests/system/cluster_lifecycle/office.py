"""Members whose classes round, validate dates and loop, on this version and on 0.8.0.

It works like ``application``. Each class has a variant with the repair that the manual describes.
"""

import asyncio
import decimal
import json
import logging
import sys
import time
from datetime import UTC, datetime
from decimal import Decimal

from pydantic import AwareDatetime, BaseModel, FutureDatetime, field_validator

import clusterconsensus
from clusterconsensus import ApplyError, Participant
from tests.support.old_rule import Machine
from tests.system.cluster_lifecycle import application

Refusal = getattr(clusterconsensus, "Refusal", Exception)


class SoldOut(Refusal):
    pass


class Invoices(Machine):
    amounts: list[Decimal] = []  # noqa: RUF012

    def add(self, net: Decimal) -> Decimal:
        self.amounts.append((net * Decimal("1.19")).quantize(Decimal("0.01")))
        return self.amounts[-1]

    def sell(self) -> None:
        raise SoldOut("no apples")


class Invoicing:
    def __init__(self, member, **options):
        decimal.DefaultContext.rounding = decimal.getcontext().rounding = decimal.ROUND_HALF_UP
        self.participant = self.service = Participant(
            cluster="shop", member=member, state=Invoices(), **options
        )

    async def add(self):
        return str(await self.participant.call(Invoices.add, Decimal("1.50")))

    async def sell(self):
        try:
            await self.participant.call(Invoices.sell)
        except ApplyError as error:
            return [type(error).__name__, error.kind, error.detail, hasattr(error, "__notes__")]

    async def dump(self):
        return await self.participant.read(lambda invoices: [*map(str, invoices.amounts)])


class ValidationError(Refusal):
    """Has the name of pydantic's error, which a replay compares."""


def rooms(is_repaired):
    class Booking(BaseModel):
        start: AwareDatetime if is_repaired else FutureDatetime
        end: AwareDatetime

        if not is_repaired:

            @field_validator("end")
            @classmethod
            def check(cls, end):
                if end <= datetime.now(UTC):
                    raise ValueError("too late")
                return end

    class Rooms(Machine):
        bookings: list[Booking] = []  # noqa: RUF012

        def book(self, booking: Booking) -> None:
            self.bookings.append(booking)

        if is_repaired:

            def reserve(self, start: datetime) -> None:
                if start.timestamp() <= self.context.time:
                    raise ValidationError("the start must be in the future")
                self.bookings.append(Booking(start=start, end=start))

        else:

            def reserve(self, start: datetime) -> None:
                self.bookings.append(Booking(start=start, end=start))

    return Rooms


class Letting:
    def __init__(self, member, is_repaired, **options):
        self.rooms = rooms(is_repaired)
        self.participant = self.service = Participant(
            cluster="shop", member=member, state=self.rooms(), **options
        )

    async def book(self):
        """Make two bookings and one refused call, and return when the bookings begin."""
        await self.participant.wait_for_master()
        start = datetime.fromtimestamp(time.time() + 4, UTC)
        await self.participant.call(self.rooms.book, {"start": start, "end": start})
        await self.participant.call(self.rooms.reserve, start)
        try:
            await self.participant.call(self.rooms.reserve, datetime(2000, 1, 1, tzinfo=UTC))
        except ApplyError:
            return start.timestamp()

    async def dump(self):
        return await self.participant.read(lambda state: len(state.bookings))


class Printer(Machine):
    pages: int = 0

    def paginate(self, lines: int, per_page: int) -> int:
        while lines > 0:
            lines -= per_page
            self.pages += 1
            time.sleep(0.01)  # spares the machine
        return self.pages


class RepairedPrinter(Printer):
    def paginate(self, lines: int, per_page: int) -> int:
        if lines > 0 and per_page < 1:
            raise Refusal("per_page must be positive")
        return super().paginate(lines, per_page)


class Printing:
    def __init__(self, member, is_repaired, **options):
        from clusterconsensus.runtime import watchdog

        watchdog.REPORT_SECONDS, watchdog.LOOK_SECONDS = 1.0, 0.1
        self.printer = RepairedPrinter if is_repaired else Printer
        self.participant = self.service = Participant(
            cluster="shop", member=member, state=self.printer(), **options
        )

    async def print(self):
        return await self.participant.call(self.printer.paginate, 5, 5)

    async def hang(self):
        self.call = asyncio.ensure_future(self.participant.call(self.printer.paginate, 5, 0))

    async def dump(self):
        return await self.participant.read(lambda printer: printer.pages)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    application.APPLICATIONS.update(invoices=Invoicing, rooms=Letting, printer=Printing)
    asyncio.run(application.main(json.loads(sys.argv[1])))
