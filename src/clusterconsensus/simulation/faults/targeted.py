"""Faults at the worst moment, on purpose."""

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
        """The configuration is in one log only, or in two; and whoever goes on must find it."""
        seconds = (2 + 2 * chance.random()) * self.plan.settings.election_timeout_seconds
        reaches, dies = chance.random() < 0.7, chance.random() < 0.5

        def strike(machine: Machine) -> None:
            others = [each for each in self.cluster.machines if each != machine.id]
            reached = others[chance.randrange(len(others))] if reaches and others else "nobody"
            self.cluster.did(
                f"{machine} has written a configuration, reaches {reached}, and is cut off"
            )

            def cut_off() -> None:
                self.cut_off(machine, seconds)
                if dies:
                    machine.kill()
                    self.later(seconds, self.start_machine, machine)

            def lost(source: str, target: str, content: bytes) -> bool:
                # Whoever has it does not stand: somebody else must find it there (E5, E6).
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
            f"whoever writes the next configuration will be cut off; {added or 'nobody is added'}"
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
            self.cluster.did(f"one more accept of {machine} arrives, at {reached}")

            def end() -> None:
                if network.filter is lost:
                    network.filter = None

            self.later(seconds, end)

        self.armed_accepts.append(strike)
        return "of the next accepts one will arrive"

    def restart_relay(self, chance: Random) -> str:
        """The answer comes to its next run, which carries somebody else's change by then (X4)."""
        after = chance.choice((0.0005, 0.002, 0.005))
        ends = (0.2 + 0.6 * chance.random()) * self.plan.settings.election_timeout_seconds

        def restart(machine: Machine, then: Callable[[Machine], None]) -> None:
            machine.kill()
            machine.start()
            self.armed_relays[machine.id] = then

        def again(machine: Machine) -> None:
            """What its new run carries first waits for acknowledgements while it dies once more."""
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
            self.cluster.did(f"{machine} carries a client's change, and is started anew")

        self.armed_relays[""] = lambda machine: self.later(0.05, restart, machine, again)
        return "whoever carries a client's change is started anew, and soon once more"

    def lost_answer(self, chance: Random) -> str:
        """It may be applied, and for a while nobody is there to tell (X4)."""
        after = chance.choice((0.001, 0.002, 0.004))

        def strike(machine: Machine) -> None:
            self.later(after, self.kill_all, chance)
            self.cluster.did(f"{machine} has a client's change, and everybody is killed")

        self.armed_relays[""] = strike
        return "everybody will be killed when somebody has a client's change"

    def elections(self, chance: Random) -> str:
        machine = self.any_machine(chance, self.cluster.up)
        if machine is None:
            return ""
        self.stand(machine)
        return f"{machine} stands for election"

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
        return f"everybody stands, and {share:.0%} of the rest is lost for {seconds:.2f} s"
