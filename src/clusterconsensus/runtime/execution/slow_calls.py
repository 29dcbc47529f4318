"""Reports a call that outlasts the event loop's wait, and stops the member if it never returns."""

import asyncio
import math
from collections.abc import Callable, Mapping

from clusterconsensus.errors import BrokenInvariantError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff, duration
from clusterconsensus.runtime.monitors.loop_monitor import (
    AGAIN_SECONDS,
    MIN_DELAY_SECONDS,
    REMEMBERED_SECONDS,
)
from clusterconsensus.runtime.status import NOT_RETURNED
from clusterconsensus.runtime.watchdog import REPORT_SECONDS, application_stack

LOOK_SECONDS = 0.125
STOP_SECONDS = 300.0


class SlowCalls:
    """The observer of one member's runs. A slow call ends its run, so it is the run's last one."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._logger = host.parts.logger
        self._class_name = type(host.parts.applier.given).__name__
        self._method: Callable[[], str] | None = None
        """While a run is unfinished, returns its present method."""
        self._began_at = 0.0
        self._look_at = 0.0
        """When the event loop should next look at the run."""
        self._timer: asyncio.TimerHandle | None = None
        self._ended_at: dict[str, float] = {}
        """By method, when its latest slow call ended."""
        self._advice: dict[str, tuple[float, str]] = {}
        """By method, when the engine last found a cause for its slowness, and that text."""

    @property
    def is_running(self) -> bool:
        """Whether a run is unfinished."""
        return self._method is not None

    def on_begin(self, method: Callable[[], str]) -> None:
        """Note that a run begins."""
        self._method = method
        self._began_at = self._look_at = self._host.clock()

    def watch(self) -> None:
        """Watch a run that has not ended within the event loop's wait."""
        assert self._method is not None
        self._warn_if_blocked(self._method())
        self._look_later(0.0, LogBackoff(REPORT_SECONDS))

    def _look_later(self, seconds: float, backoff: LogBackoff) -> None:
        """Count the waits, so that the time for which the process was suspended does not count."""
        loop = asyncio.get_running_loop()
        self._look_at = self._host.clock() + LOOK_SECONDS
        self._timer = loop.call_later(LOOK_SECONDS, self._look, seconds + LOOK_SECONDS, backoff)

    def _look(self, seconds: float, backoff: LogBackoff) -> None:
        assert self._method is not None
        self._warn_if_blocked(self._method())
        what = f"{self._name(self._method())} has not returned after {duration(seconds)}"
        thread = self._host.parts.call_thread
        if backoff.is_due(seconds) and thread.thread_id:
            self._logger.error(
                "%s, and holds up this member's calls and reads: see 'A call never returns' in the "
                "runbook. Its stack (most recent call last):\n%s",
                what,
                application_stack(thread.thread_id),
            )
        if seconds < STOP_SECONDS:
            self._look_later(seconds, backoff)
        else:
            thread.abandon()
            self._host.fail(BrokenInvariantError(f"{what}: correct it, and restart this member"))

    def on_end(self) -> None:
        """Note that the run has ended."""
        assert self._method is not None
        method, self._method = self._method(), None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        now = self._host.clock()
        if method and (seconds := now - self._began_at) >= MIN_DELAY_SECONDS:
            self._warn_if_blocked(method)
            if now - self._ended_at.get(method, -math.inf) >= AGAIN_SECONDS:
                self._logger.warning(
                    "%s took %s, during which all other calls waited. Move slow work out of that "
                    "method, or check whether the machine was suspended or overloaded",
                    self._name(method),
                    duration(seconds),
                )
            self._ended_at[method] = now

    def _warn_if_blocked(self, method: str) -> None:
        """Name a call that has kept the event loop from running until its look was overdue."""
        seconds = self._host.clock() - self._look_at
        timeout = self._host.settings.election_timeout_seconds
        if seconds >= timeout and len(self._host.parts.replica.local.log.voters) > 1:
            self._logger.warning(
                "this process did not respond for %s during %s. If one step of it holds the "
                "interpreter lock for longer than election_timeout_seconds (%g), its master is "
                "replaced before the call can commit: split that step, or raise the setting",
                duration(seconds),
                self._name(method),
                timeout,
            )

    def note_advice(self, advice: Mapping[str, str]) -> None:
        """Remember why some methods were slow, and log that once for each."""
        for method, text in advice.items():
            if method not in self._advice:
                self._logger.warning("%s is slow, because %s", self._name(method), text)
            self._advice[method] = self._host.clock(), text

    def slowness(self, method: str) -> str:
        """Return how a running or recent call of a method is slow, with the remedy, or else ""."""
        now = self._host.clock()
        if self._method and self._method() == method and now - self._began_at >= REPORT_SECONDS:
            return (
                f"{NOT_RETURNED} after {duration(REPORT_SECONDS)}, and holds up all others. "
                "See 'A call never returns' in the runbook"
            )
        advised_at, advice = self._advice.get(method, (-math.inf, ""))
        if now - advised_at < REMEMBERED_SECONDS:
            return advice
        if now - self._ended_at.get(method, -math.inf) < REMEMBERED_SECONDS:
            return (
                f"a call held up all others for over {duration(MIN_DELAY_SECONDS)}. Move slow work "
                "out of the method, or check whether the host is overloaded"
            )
        return ""

    def _name(self, method: str) -> str:
        return f"{self._class_name}.{method}" if method else f"a call of {self._class_name}"
