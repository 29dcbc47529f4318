"""Faults that are timed to hit a vulnerable step of the protocol."""

from collections.abc import Callable
from random import Random

from clusterconsensus.simulation.faults.base import FaultContext, ignore
from clusterconsensus.simulation.faults.membership import members
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.network import kind_of

ELECTIONS = frozenset(("Probe", "ProbeReply", "Prepare", "Promise", "PromisePull", "PromisePart"))


def configuration_then_cut(context: FaultContext, rng: Random) -> str:
    """Isolate a master whose new configuration is in at most two logs. Its successor must
    discover that configuration.
    """
    seconds = (2 + 2 * rng.random()) * context.plan.settings.election_timeout_seconds
    reaches, dies = rng.random() < 0.7, rng.random() < 0.5

    def inject(machine: Machine) -> None:
        others = [each for each in context.cluster.machines if each != machine.id]
        reached = others[rng.randrange(len(others))] if reaches and others else "no member"
        context.cluster.did(
            f"{machine} wrote a configuration, sends it to {reached}, and is isolated"
        )

        def isolate() -> None:
            context.isolate(machine, seconds)
            if dies:
                machine.kill()
                context.later(seconds, machine.start)

        def lost(source: str, target: str, content: bytes) -> bool:
            # The member that has the configuration must not be elected, so that another candidate
            # has to adopt it.
            return source == reached and kind_of(content) in ("Probe", "Prepare")

        end = context.filter_messages(lost)
        for other in others:
            if other != reached:
                context.cut_link(machine.id, other, seconds)
                context.cut_link(other, machine.id, seconds)
        context.later(0.05, isolate)
        context.later(seconds, end)

    context.armed.append(inject)
    added = context.attempt(members, rng)
    return (
        "the next master that writes a configuration will be isolated; "
        f"{added or 'no member is added'}"
    )


def one_accept(context: FaultContext, rng: Random) -> str:
    seconds = 2 * context.random_duration(rng)

    def inject(machine: Machine) -> None:
        others = [each for each in context.cluster.machines if each != machine.id]
        if not others:
            return
        reached = others[rng.randrange(len(others))]
        passed = 0

        def lost(source: str, target: str, content: bytes) -> bool:
            nonlocal passed
            if source != machine.id or kind_of(content) != "Accept":
                return source == machine.id or target == machine.id
            passed += target == reached
            return target != reached or passed > 1

        end = context.filter_messages(lost)
        context.cluster.did(f"{machine} is isolated after one more Accept reaches {reached}")
        context.later(seconds, end)

    context.armed_accepts.append(inject)
    return "only one of the next Accept messages will be delivered"


def restart_relay(context: FaultContext, rng: Random) -> str:
    """Restart a member that is relaying a client's change. The response then reaches a new process,
    which is relaying a different change by then.
    """
    after = rng.choice((0.0005, 0.002, 0.005))
    ends = (0.2 + 0.6 * rng.random()) * context.plan.settings.election_timeout_seconds

    def restart(machine: Machine, then: Callable[[Machine], None]) -> None:
        machine.kill()
        machine.start()
        context.armed_relays[machine.id] = then

    def again(machine: Machine) -> None:
        """Delay the commit of the new process's first relayed change, and restart again."""

        def lost(source: str, target: str, content: bytes) -> bool:
            return kind_of(content) == "Accepted"

        end = context.filter_messages(lost)
        context.later(after, restart, machine, lambda _: context.later(0.001, end))
        context.later(ends, end)
        context.cluster.sometimes["restarted with a client's change"] += 1
        context.cluster.did(f"{machine} is restarted while relaying a client's change")

    context.armed_relays[""] = lambda machine: context.later(0.05, restart, machine, again)
    return "the next member that relays a client's change will be restarted twice"


def lost_answer(context: FaultContext, rng: Random) -> str:
    """Kill all members while a client's change is in flight. The change may have been applied, but
    no member can report that until the cluster is back.
    """
    after = rng.choice((0.001, 0.002, 0.004))

    def inject(machine: Machine) -> None:
        context.later(after, context.kill_all, rng)
        context.cluster.did(f"all members are killed while {machine} relays a client's change")

    context.armed_relays[""] = inject
    return "all members will be killed when one relays a client's change"


def elections(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng, context.cluster.up)
    start_election(context, machine)
    return f"{machine} starts an election"


def start_election(context: FaultContext, machine: Machine) -> None:
    future = machine.ask(lambda participant: participant.start_election(timeout=1.0))
    future.add_done_callback(ignore)


def duel(context: FaultContext, rng: Random) -> str:
    seconds = context.random_duration(rng)
    share = rng.choice((0.3, 0.7, 1.0))
    network_rng = Random(rng.getrandbits(32))

    def lost(source: str, target: str, content: bytes) -> bool:
        return kind_of(content) not in ELECTIONS and network_rng.random() < share

    end = context.filter_messages(lost)
    for machine in context.cluster.up:
        start_election(context, machine)
    context.later(seconds, end)
    return (
        f"all members start elections, and {share:.0%} of other messages are lost for "
        f"{seconds:.2f} s"
    )
