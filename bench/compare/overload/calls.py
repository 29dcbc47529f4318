"""The record of the clients' calls, and the rates that follow from it."""

import msgspec

WINDOW_SECONDS = 2
RECOVERED_PERCENT = 70


class Calls(msgspec.Struct):
    """The times at which calls have ended, by ``time.monotonic``."""

    succeeded: list[float]
    failed: list[float]

    def rate(self, start: float, seconds: float) -> float:
        """Return the successful calls per second in a period."""
        return sum(start <= time < start + seconds for time in self.succeeded) / seconds

    def recovery_seconds(self, start: float, seconds: int, offered: float) -> int:
        """Return the time from ``start`` to the end of the last window with a low rate.

        The result is ``seconds`` if the rate is still low at the end of the period.
        """
        low = [
            offset + WINDOW_SECONDS
            for offset in range(0, seconds, WINDOW_SECONDS)
            if 100 * self.rate(start + offset, WINDOW_SECONDS) < RECOVERED_PERCENT * offered
        ]
        return max(low, default=0)
