"""Faults of state machines and clients."""

from random import Random

from clusterconsensus.simulation.faults.base import FaultContext


def slow_apply(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng)
    each, seconds = rng.choice((0.002, 0.02, 0.2)), context.random_duration(rng)
    machine.work_slowly(each)
    context.later(seconds, machine.work_slowly, 0.0)
    return f"each change takes {machine} {each} s to apply, for {seconds:.2f} s"


def elsewhere(context: FaultContext, rng: Random) -> str:
    context.cluster.insists = 0.5
    return "clients resend calls with an unknown outcome to another member"


def outside(context: FaultContext, rng: Random) -> str:
    """Note the external clients in the trace. They run from the start (``Plan.outside``)."""
    return f"{context.plan.outside} of {context.plan.clients} clients are external"


def restore(context: FaultContext, rng: Random) -> str:
    """Note the restore in the trace. It happens after the run (``runner.restore_scenario``)."""
    return "the cluster will be destroyed at the end, and restored from a backup"
