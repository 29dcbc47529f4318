"""The time left of a snapshot transfer, and its log lines."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from clusterconsensus import Settings
from clusterconsensus.runtime.monitors.transfer_monitor import TransferMonitor
from clusterconsensus.settings import MIB


class Sender:
    """A master that sends 100 MiB to member b, on a clock that the test sets."""

    def __init__(self, rate_limit=50 * MIB):
        self.now = 0.0
        self.host = MagicMock(settings=Settings(catch_up_bytes_per_second=rate_limit))
        self.host.clock = lambda: self.now
        self.transfer = SimpleNamespace(snapshot=SimpleNamespace(size_bytes=100 * MIB), acked=0)
        self.replica = self.host.parts.replica
        self.replica.master.catch_up.sending = {"b@1": self.transfer}
        self.replica.local.log.seats = {"b@1"}
        self.monitor = TransferMonitor(self.host)

    def left(self, now, mebibytes):
        self.now, self.transfer.acked = now, mebibytes * MIB
        self.monitor.check()
        return self.monitor.read()["b"].seconds_left


def test_time_left_follows_the_measured_rate_after_the_first_burst():
    sender = Sender()
    assert sender.left(1, 20) == 1.6, "from the rate limit"
    assert sender.left(3, 24) == 38


@pytest.mark.parametrize("resumed_at", [5, 40])
def test_stall_is_reported_and_does_not_distort_the_later_estimate(resumed_at):
    sender = Sender()
    sender.left(0, 10)
    sender.left(1, 20)
    assert sender.left(60, 20) is None
    sender.left(61, resumed_at)
    assert sender.left(62, resumed_at + 5) == (95 - resumed_at) / 5


def test_pause_of_a_low_rate_limit_is_not_a_stall():
    sender = Sender(rate_limit=Settings().piece_bytes // 60)
    sender.left(0, 1)
    assert sender.left(60, 1) is not None


def test_progress_is_logged_every_ten_seconds_unless_stalled():
    sender = Sender()
    for second in range(100):
        sender.left(second, 1 + min(second, 20))
    lines = [call.args[0] % call.args[1:] for call in sender.host.parts.logger.info.mock_calls]
    assert len(lines) == 3
    assert (
        lines[1] == "snapshot transfer to member b: 11.0 of 100.0 MiB (11 %), about 1 min 29 s left"
    )


def test_transfer_to_a_replaced_incarnation_is_not_reported():
    sender = Sender()
    sender.left(0, 1)
    sender.replica.local.log.seats = {"b@2"}
    assert sender.monitor.read() == {}


def test_member_that_has_acknowledged_nothing_is_not_reported_as_receiving():
    assert Sender().monitor.read() == {}
