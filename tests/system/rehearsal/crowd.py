"""Runs the light clients of ``shop.scanners``, and checks their calls."""

import math
from collections.abc import Sequence
from pathlib import Path

import msgspec

from tests.harness.processes import PIPES, Process
from tests.system.rehearsal.host import ADMIN_PORTS, Host
from tests.system.rehearsal.ledger import Count
from tests.system.rehearsal.plan import PATIENCE_SECONDS, Plan
from tests.system.rehearsal.results import Result


class Call(msgspec.Struct):
    """One increment."""

    value: int | None
    """The counter's new value; None if the call has failed."""
    seconds: float


class Report(msgspec.Struct):
    """All increments, and the counter's value after the last."""

    calls: list[Call]
    total: int

    def result(self) -> Result:
        """Count the failed, lost and repeated increments."""
        count = Count()
        for call in self.calls:
            if call.value is None:
                count.unknown += 1
            else:
                count.acknowledge(call.value, time=0)
        return Result(
            requests=len(self.calls),
            failed=count.unknown,
            longest_seconds=max(call.seconds for call in self.calls),
            lost=count.lost(self.total, read_from=math.inf),
            repeated_writes=count.repeated(self.total),
        )


class Crowd(Process):
    """The process of the clients, which has the first host's packages and certificates.

    Arguments:
        inside: The command prefix of the host on which the clients run.
        folder: The folder that contains the application.
    """

    def __init__(
        self, plan: Plan, hosts: Sequence[Host], inside: Sequence[str], folder: Path, log: Path
    ) -> None:
        settings = (plan.light_clients, plan.light_gap_seconds, plan.light_timeout_seconds)
        addresses = (host.address(ADMIN_PORTS["store"]) for host in hosts)
        command = [*inside, "python", "-m", "shop.scanners", *settings, *addresses]
        super().__init__(command, log, env=hosts[0].environment, cwd=folder, **PIPES)

    def await_connections(self) -> None:
        """Wait until every client has made its first calls."""
        self.read_line(5 * PATIENCE_SECONDS)

    def audit(self) -> Result:
        """Let each client make one more call, and return the result of all calls."""
        self.write_line(b"")
        return msgspec.json.decode(self.read_line(PATIENCE_SECONDS), type=Report).result()
