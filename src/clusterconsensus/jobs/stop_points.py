"""Finds the instructions of a function at which an exception skips none of its cleanup.

A *guard* is the exception handler of a ``with`` or ``try ... finally`` statement. The compiler
copies a guard's code, with its line numbers, to each normal end of the block. No handler of that
statement covers these copies, nor some instructions inside the block that cannot fail.
"""

from __future__ import annotations

import dis
import functools
import itertools
import re
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

_OPERATIONS = ("CALL", "FOR_ITER")
"""Prefixes of instructions that start an operation, which could fail by itself."""
_STATEMENT_ENDS = ("POP_TOP", "STORE_", "RETURN_VALUE", "RETURN_CONST")
_ENDS_STEP = re.compile("CALL|JUMP_BACKWARD$|RAISE|RERAISE|RETURN")


class StopPoints(NamedTuple):
    """Sets of bytecode offsets of one function."""

    cleanup: set[int]
    """In a ``finally`` clause, or in the exit of a ``with`` block."""
    entering: set[int]
    """A guard begins before the next call, so this instruction may acquire what it releases."""
    safe: set[int]
    """An exception before this instruction runs every guard."""


@functools.lru_cache(maxsize=256)
def stop_points(code: CodeType) -> StopPoints:
    """Classify the instructions of a function, from the last to the first."""
    steps = list(dis.get_instructions(code))
    handlers = {
        offset: entry.target
        for entry in dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]  # not in the stubs
        for offset in range(entry.start, entry.end, 2)
    }
    chains = {step.offset: set(_chain(handlers, step.offset)) for step in steps}
    guards = dict(_guards(steps, handlers, chains))
    points = StopPoints(cleanup=set(), entering=set(), safe=set())
    guards_ahead: set[int] = set()  # those of the instructions up to the next call or return
    for step, following in reversed([*itertools.zip_longest(steps, steps[1:])]):
        end = len(code.co_code) if following is None else following.offset
        offsets = range(step.offset, end, 2)  # with its inline caches
        covering = chains[step.offset] & guards.keys()
        # ``covering`` has the guards that protect this instruction, and ``cleaning`` those whose
        # own code it is part of.
        cleaning = {each for each in guards.keys() - covering if step.offset in guards[each]}
        if cleaning:
            points.cleanup.update(offsets)
        elif guards_ahead - covering:
            points.entering.update(offsets)
            if step.opname.startswith(_OPERATIONS):
                points.safe.add(step.offset)
        elif _has_right_handler(code, step, following, has_handler=step.offset in handlers):
            points.safe.add(step.offset)
        if _ENDS_STEP.match(step.opname):
            guards_ahead = set()
        guards_ahead |= covering | cleaning
    return points


def _chain(handlers: dict[int, int], offset: int) -> Iterator[int]:
    """Yield the handlers through which an exception at an offset can pass."""
    while offset in handlers:
        offset = handlers[offset]
        yield offset


def _guards(
    steps: list[dis.Instruction], handlers: dict[int, int], chains: dict[int, set[int]]
) -> Iterator[tuple[int, set[int]]]:
    """Yield the offset of each guard, with the offsets of its code and of that code's copies.

    For the offset of an instruction, ``handlers`` has its innermost exception handler, and
    ``chains`` all the handlers through which its exception can pass.
    """
    lines = {step.offset: step.positions and step.positions.lineno for step in steps}
    for first, second in itertools.pairwise(steps):
        starts_handler = first.opname == "PUSH_EXC_INFO"
        is_bare_except = second.opname == "POP_TOP"
        if not starts_handler or is_bare_except:
            continue
        guard = first.offset
        outer = handlers[guard]  # it covers the handler's own code
        opnames = {step.opname for step in steps if handlers.get(step.offset) == outer}
        if opnames & {"CHECK_EXC_MATCH", "CHECK_EG_MATCH"}:  # an ``except`` clause is no guard
            continue
        block_start = min((at for at, chain in chains.items() if guard in chain), default=-1)
        guard_code = [at for at, chain in chains.items() if outer in chain and guard not in chain]
        guard_lines = {lines[at] for at in guard_code if at != guard}
        yield guard, {at for at, line in lines.items() if at > block_start and line in guard_lines}


def _has_right_handler(
    code: CodeType, step: dis.Instruction, following: dis.Instruction | None, *, has_handler: bool
) -> bool:
    """Return whether an instruction is known to have the handlers of its enclosing blocks.

    The compiler omits the handler of a jump whose condition it inverts, or which it adds itself.
    Still, every loop has an instruction for which this is true.
    """
    if step.opname.startswith("POP_JUMP"):
        return has_handler
    if step.opname == "JUMP_BACKWARD":  # only that of ``while True: pass``
        return set(code.co_code[step.argval : step.offset : 2]) <= {dis.opmap["NOP"]}
    is_condition = following is not None and following.opname.startswith("POP_JUMP")
    return is_condition or step.opname.startswith(_OPERATIONS + _STATEMENT_ENDS)
