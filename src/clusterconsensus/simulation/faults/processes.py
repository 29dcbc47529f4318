"""Process faults: kills, shutdowns, suspensions and power failures."""

from random import Random

from clusterconsensus.simulation.faults.base import FaultContext
from clusterconsensus.simulation.machine import Machine


def kill(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    machine.kill()
    context.restart_later(rng, machine)
    return f"{machine} is killed"


def close(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng, context.cluster.up)
    machine.close()  # the cluster restarts every process that exits by itself
    return f"{machine} shuts down cleanly"


def kill_master(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng, context.cluster.masters)
    machine.kill()
    context.restart_later(rng, machine)
    return f"the master {machine} is killed"


def power(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    machine.crash()
    context.restart_later(rng, machine)
    return f"{machine} loses power"


def power_in_operation(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    machine.lose_power_at(1 + rng.randrange(6))
    machine_restarts = 0.5 + rng.random() * 3.0
    context.later(machine_restarts, machine.start)
    return f"{machine} will lose power in the middle of a write"


def restart_all(context: FaultContext, rng: Random) -> str:
    context.kill_all(rng)
    return "all processes are killed"


def power_all(context: FaultContext, rng: Random) -> str:
    for machine in context.cluster.machines.values():
        machine.crash()
        context.restart_later(rng, machine)
    return "all machines lose power"


def pause(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    if machine.loop is None or machine.loop.is_held:
        return ""
    seconds = context.random_duration(rng)
    machine.loop.pause()
    context.record_span(machine, "paused")
    context.later(seconds, context.resume, machine)
    return f"{machine} is paused for {seconds:.2f} s"


def freeze(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    if machine.loop is None or machine.loop.is_held:
        return ""
    seconds = context.random_duration(rng)
    machine.clock.freeze()
    context.record_span(machine, "frozen")
    context.later(seconds, context.resume, machine)
    return f"{machine} and its clock are frozen for {seconds:.2f} s"


def slow_member(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng)
    delay = rng.choice((0.1, 0.3, 0.6, 2.0)) * context.plan.settings.election_timeout_seconds
    seconds = 2 * context.random_duration(rng)
    set_delay(machine, delay)
    context.later(seconds, set_delay, machine, 0.0)
    return f"messages and responses of {machine} take {delay:g} s longer, for {seconds:.2f} s"


def set_delay(machine: Machine, seconds: float) -> None:
    """Slow down a machine's links, disk and responses to clients; 0 restores their speed."""
    slow = machine.cluster.network.slow
    for other in machine.cluster.machines:
        slow[machine.id, other] = slow[other, machine.id] = seconds
    machine.response_seconds = seconds
    if seconds:
        machine.disk_seconds = seconds / 20
    else:
        machine.hurry()


def minority_down(context: FaultContext, rng: Random) -> str:
    """Note the fault in the trace. It begins when the others end (``runner.degraded``)."""
    return "a minority will stay down"
