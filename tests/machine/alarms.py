"""A class with a timer, and its simulated cluster."""

from clusterconsensus import Machine, QueryError, Settings, timer
from clusterconsensus.runtime.duties import timers
from clusterconsensus.simulation import Cluster, World


class Alarm(Machine):
    due_at: float | None = None
    lateness: list[float] = []  # noqa: RUF012
    rung_at: list[float] = []  # noqa: RUF012
    fault: str = ""

    def set(self, seconds: float, fault: str = "") -> None:
        self.due_at = self.context.time + seconds
        self.fault = fault

    def is_due(self, now: float) -> bool:
        if self.fault == "condition":
            raise KeyError("in the condition")
        if self.fault == "query":
            raise QueryError("in a query")
        return self.due_at is not None and self.due_at <= now

    @timer(when=is_due)
    def ring(self) -> None:
        self.rung_at.append(self.context.time)
        if self.fault == "body":
            raise KeyError("in the body")
        if self.fault != "stays":
            self.lateness.append(self.context.time - self.due_at)
            self.due_at = None


def simulated(scenario, state=Alarm, names="abc"):
    cluster = Cluster(World(seed=1), state, Settings(segment_bytes=65536))

    async def main():
        await cluster.found(names)
        await scenario(cluster)

    cluster.run(main())


def submit(machine, method, *arguments):
    return machine.ask(lambda member: member.submit([method, list(arguments), {}]))


def read(machine, name):
    return machine.ask(lambda member: member.read(lambda held: [*getattr(held.state, name)]))


def statistics(machine):
    return machine.participant.status().timers["ring"]


def trust_calls(monkeypatch, count):
    """Let a timer fail after fewer calls without progress."""
    monkeypatch.setattr(timers, "TRUSTED_CALLS", count)
