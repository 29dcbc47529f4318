"""Faults that are timed to hit a vulnerable step of the protocol."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from clusterconsensus.simulation.faults.base import ignore
from clusterconsensus.simulation.faults.others import Others
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.network import kind_of

ELECTIONS = frozenset(("Probe", "ProbeReply", "Prepare", "Promise", "PromisePull", "PromisePart"))


class Moments(Others):
    """Faults at the worst moment, on purpose."""

    def _on_configuration(self, machine: Machine) -> None:
        if self.armed:
            self.armed.pop()(machine)

    def _on_accepts(self, machine: Machine) -> None:
        if self.armed_accepts:
            self.armed_accepts.pop()(machine)

    def _on_install(self, machine: Machine) -> None:
        if self.armed_installs and not self.healed:
            self.armed_installs.pop()(machine)

    def _on_relay(self, machine: Machine) -> None:
        if self.armed_relays and not self.healed and not self.cluster.leads(machine):
            armed = machine.id if machine.id in self.armed_relays else ""
            strike = self.armed_relays.pop(armed, None)
            if strike is not None:
                strike(machine)

    def configuration_then_cut(self, chance: Random) -> str:
        """Isolate a master whose new configuration is in at most two logs. Its successor must
        discover that configuration.
        """
        seconds = (2 + 2 * chance.random()) * self.plan.settings.election_timeout_seconds
        reaches, dies = chance.random() < 0.7, chance.random() < 0.5

        def strike(machine: Machine) -> None:
            others = [each for each in self.cluster.machines if each != machine.id]
            reached = others[chance.randrange(len(others))] if reaches and others else "nobody"
            self.cluster.did(
                f"{machine} wrote a configuration, sends it to {reached}, and is isolated"
            )

            def cut_off() -> None:
                self.cut_off(machine, seconds)
                if dies:
                    machine.kill()
                    self.later(seconds, self.start_machine, machine)

            def lost(source: str, target: str, content: bytes) -> bool:
                # The member that has the configuration must not be elected, so that another
                # candidate has to adopt it (E5, E6).
                return source == reached and kind_of(content) in ("Probe", "Prepare")

            network = self.cluster.network
            network.filter = lost

            def end() -> None:
                if network.filter is lost:
                    network.filter = None

            for other in others:
                if other != reached:
                    self.cut_link(machine.id, other, seconds)
                    self.cut_link(other, machine.id, seconds)
            self.later(0.05, cut_off)
            self.later(seconds, end)

        self.armed.append(strike)
        added = self.members(chance)
        return (
            "the next master that writes a configuration will be isolated; "
            f"{added or 'no member is added'}"
        )

    def one_accept(self, chance: Random) -> str:
        seconds = 2 * self.a_while(chance)

        def strike(machine: Machine) -> None:
            others = [each for each in self.cluster.machines if each != machine.id]
            if not others:
                return
            reached = others[chance.randrange(len(others))]
            passed = 0

            def lost(source: str, target: str, content: bytes) -> bool:
                nonlocal passed
                if source != machine.id or kind_of(content) != "Accept":
                    return source == machine.id or target == machine.id
                passed += target == reached
                return target != reached or passed > 1

            network = self.cluster.network
            network.filter = lost
            self.cluster.did(f"{machine} is isolated after one more Accept reaches {reached}")

            def end() -> None:
                if network.filter is lost:
                    network.filter = None

            self.later(seconds, end)

        self.armed_accepts.append(strike)
        return "only one of the next Accept messages will be delivered"

    def restart_relay(self, chance: Random) -> str:
        """Restart a member that is relaying a client's change. The response then reaches a new
        process, which is relaying a different change by then (X4).
        """
        after = chance.choice((0.0005, 0.002, 0.005))
        ends = (0.2 + 0.6 * chance.random()) * self.plan.settings.election_timeout_seconds

        def restart(machine: Machine, then: Callable[[Machine], None]) -> None:
            machine.kill()
            machine.start()
            self.armed_relays[machine.id] = then

        def again(machine: Machine) -> None:
            """Delay the commit of the new process's first relayed change, and restart again."""
            network = self.cluster.network

            def lost(source: str, target: str, content: bytes) -> bool:
                return kind_of(content) == "Accepted"

            def end() -> None:
                if network.filter is lost:
                    network.filter = None

            network.filter = lost
            self.later(after, restart, machine, lambda _: self.later(0.001, end))
            self.later(ends, end)
            self.cluster.sometimes["restarted with a client's change"] += 1
            self.cluster.did(f"{machine} is restarted while relaying a client's change")

        self.armed_relays[""] = lambda machine: self.later(0.05, restart, machine, again)
        return "the next member that relays a client's change will be restarted twice"

    def lost_answer(self, chance: Random) -> str:
        """Kill all members while a client's change is in flight. The change may have been applied,
        but no member can report that until the cluster is back (X4).
        """
        after = chance.choice((0.001, 0.002, 0.004))

        def strike(machine: Machine) -> None:
            self.later(after, self.kill_all, chance)
            self.cluster.did(f"all members are killed while {machine} relays a client's change")

        self.armed_relays[""] = strike
        return "all members will be killed when one relays a client's change"

    def elections(self, chance: Random) -> str:
        machine = self.any_machine(chance, self.cluster.up)
        if machine is None:
            return ""
        self.stand(machine)
        return f"{machine} starts an election"

    def stand(self, machine: Machine) -> None:
        future = machine.ask(lambda participant: participant.start_election(timeout=1.0))
        future.add_done_callback(ignore)

    def duel(self, chance: Random) -> str:
        network = self.cluster.network
        seconds = self.a_while(chance)
        share = chance.choice((0.3, 0.7, 1.0))
        network_chance = Random(chance.getrandbits(32))

        def lost(source: str, target: str, content: bytes) -> bool:
            return kind_of(content) not in ELECTIONS and network_chance.random() < share

        network.filter = lost
        for machine in self.cluster.up:
            self.stand(machine)

        def end() -> None:
            if network.filter is lost:
                network.filter = None

        self.later(seconds, end)
        return (
            f"all members start elections, and {share:.0%} of other messages are lost for "
            f"{seconds:.2f} s"
        )
