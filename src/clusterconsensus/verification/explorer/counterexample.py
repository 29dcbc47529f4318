"""Converts the path to a violation into a story that the story runner can replay.

The moves are replayed, and each action becomes a command. A message is identified by its kind if it
is the first of that kind on its link, and by its position otherwise.
"""

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from clusterconsensus.simulation.checkers.member_view import BrokenError
from clusterconsensus.verification.explorer.space import Act, Move, Space, change_text
from clusterconsensus.verification.explorer.transitions import LIMITS


class Counterexample(msgspec.Struct, frozen=True):
    """A path to a state that violates an invariant."""

    rule: str
    """The number of the invariant, or ``halt`` if a member stopped itself."""
    text: str
    """A description of the violation."""
    members: tuple[str, ...]
    """The ids of the members."""
    moves: tuple[tuple[str, ...], ...]
    """The story commands of each move, starting from the initial state."""

    def story(self) -> str:
        """Return the moves as a script for ``verification.cores.story``.

        With the faulty code, the last command reproduces the violation. Once the bug is fixed,
        commands that no longer apply are skipped.
        """
        settings = {
            name: int(getattr(LIMITS, name))
            for name in (
                "election_timeout_seconds",
                "heartbeat_seconds",
                "disk_timeout_seconds",
                "keep_log_entries",
            )
        }
        lines = [
            f"# {self.rule}: {self.text}",
            f"# Found after {len(self.moves)} moves.",
            "",
            "> lenient",
            "> settings " + " ".join(f"{name}={value}" for name, value in settings.items()),
            "> time stands",
            f"> cluster {' '.join(self.members)}",
            *(f"> hold disk {member_id}" for member_id in self.members),
            *(f"> {command}" for move in self.moves for command in move),
        ]
        return "\n".join(lines) + "\n"


def counterexample(space: Space, rule: str, text: str, moves: Sequence[Move]) -> Counterexample:
    """Build a counterexample from the moves that lead from the initial state to a violation."""
    translator = _Translator(space)
    commands = tuple(tuple(translator.translate(move)) for move in moves)
    return Counterexample(rule, text, tuple(space.ids), commands)


class _Translator:
    """A translator from moves to story commands. It tracks each link's messages in send order."""

    def __init__(self, space: Space) -> None:
        self.space = space
        self.values = list(space.start)
        self.links: dict[int, list[int]] = {}
        self.copies: dict[tuple[int, int], list[str]] = {}
        self.copied = 0

    def translate(self, move: Move) -> list[str]:
        acts: list[Act] = []
        with suppress(BrokenError):  # raised by the final move
            self.space.play(self.values, move, acts)
        lines: list[str] = []
        for act in acts:
            lines += self._commands(act)
            if act.record is not None:
                for link, message in act.record.pushes:
                    self.links.setdefault(link, []).append(message)
        return lines

    def _commands(self, act: Act) -> list[str]:
        member_id = self.space.ids[act.place % self.space.count]
        match act.verb:
            case "deliver":
                return [f"deliver {self._take(act)}"]
            case "lose" | "drop":
                return [f"drop {self._take(act)}"]
            case "repeat":
                self.copied += 1
                name = f"copy{self.copied}"
                self.copies.setdefault((act.place, act.message), []).append(name)
                return [f"stash {self._take(act)} {name}", f"unstash {name}"]
            case "late":
                return [f"unstash {self.copies[act.place, act.message].pop(0)}"]
            case "submit":
                return [f"append {member_id} {change_text(act.message)}"]
            case "crash":
                kept = f" kept {act.message}" if act.message else ""
                return [f"crash {member_id}{kept}", f"restart {member_id}"]
            case "snapshot":
                return [f"snapshot {member_id} alone"]
            case "damage":
                return [f"crash {member_id}", f"damage {member_id}", f"restart {member_id}"]
            case "tick":
                return [f"timeout {member_id}"]
            case verb:
                return [f"{verb} {member_id}"]

    def _take(self, act: Act) -> str:
        """Remove a message from its link, and return the story's reference to it."""
        space = self.space
        waiting = self.links[act.place]
        kinds = [type(space.messages[number]).__name__.lower() for number in waiting]
        index = waiting.index(act.message)
        kind = kinds[index]
        del waiting[index]
        source, target = divmod(act.place, space.count)
        which = kind if kinds.index(kind) == index else str(index + 1)
        return f"{space.ids[source]}->{space.ids[target]} {which}"
