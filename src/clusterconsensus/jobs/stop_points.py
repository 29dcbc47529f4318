"""Finds the instructions of a function at which an exception skips none of its cleanup.

``thread_stop`` stops a job by raising an exception between two bytecode instructions. At the wrong
instruction, that exception would skip an ``__exit__`` or a ``finally`` clause, and leave a lock
held, for example.

A function's exception table maps instructions to *handlers*, the code to which an exception jumps.
A *guard* is the handler of a ``with`` or ``try ... finally`` statement. Handlers and guards are
identified by the offset of their first instruction. A guard *protects* an instruction if an
exception there runs the guard.

The compiler copies a guard's code, with its line numbers, to each normal end of the block. The
guard protects neither these copies, nor some instructions inside the block that cannot fail.
"""

import dis
import functools
import itertools
import re
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

_OPERATIONS = ("CALL", "FOR_ITER")
"""Prefixes of instructions that start an operation, which could fail by itself."""
_STATEMENT_ENDS = ("POP_TOP", "STORE_", "RETURN_VALUE")
"""Prefixes of the instructions that end a simple statement."""
_ENDS_LOOKAHEAD = re.compile("CALL|JUMP_BACKWARD$|RAISE|RERAISE|RETURN")
"""Matches the instructions at which the search for an upcoming guard ends."""


class StopPoints(NamedTuple):
    """Sets of bytecode offsets of one function."""

    cleanup: set[int]
    """In a ``finally`` clause, or in the exit of a ``with`` block."""
    entering: set[int]
    """Shortly before a guarded block, with no other call between, as in ``lock.acquire()`` before
    ``try``. Such an instruction may acquire the resource that the guard releases."""
    safe: set[int]
    """An exception just before this instruction runs the guards of all enclosing blocks."""


@functools.lru_cache(maxsize=256)
def stop_points(code: CodeType) -> StopPoints:
    """Find a function's instructions that clean up, enter a guarded block, or are safe to stop at.

    The instructions are visited from the last to the first, so that ``guards_ahead`` holds the
    guards of those that follow, up to the next call, backward jump, raise or return.
    """
    instructions = list(dis.get_instructions(code))
    table = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]  # not in the stubs
    innermost_handlers = {
        offset: entry.target for entry in table for offset in range(entry.start, entry.end, 2)
    }
    chains = {
        instruction.offset: set(_handler_chain(innermost_handlers, instruction.offset))
        for instruction in instructions
    }
    code_of_guard = dict(_find_guards(instructions, innermost_handlers, chains))
    points = StopPoints(cleanup=set(), entering=set(), safe=set())
    guards_ahead: set[int] = set()
    for instruction, following in reversed(
        [*itertools.zip_longest(instructions, instructions[1:])]
    ):
        end = len(code.co_code) if following is None else following.offset
        offsets = range(instruction.offset, end, 2)  # with its inline caches
        protecting_guards = chains[instruction.offset] & code_of_guard.keys()
        executing_guards = {
            guard
            for guard in code_of_guard.keys() - protecting_guards
            if instruction.offset in code_of_guard[guard]
        }
        if executing_guards:
            points.cleanup.update(offsets)
        elif guards_ahead - protecting_guards:  # a guarded block is about to begin
            points.entering.update(offsets)
            # Just before the acquiring call, there is nothing to release yet.
            if instruction.opname.startswith(_OPERATIONS):
                points.safe.add(instruction.offset)
        elif _has_enclosing_handlers(
            code, instruction, following, has_handler=instruction.offset in innermost_handlers
        ):
            points.safe.add(instruction.offset)
        if _ENDS_LOOKAHEAD.match(instruction.opname):
            guards_ahead = set()
        guards_ahead |= protecting_guards | executing_guards
    return points


def _handler_chain(innermost_handlers: dict[int, int], offset: int) -> Iterator[int]:
    """Yield the handlers through which an exception at an offset can pass, innermost first."""
    while offset in innermost_handlers:
        offset = innermost_handlers[offset]
        yield offset


def _find_guards(
    instructions: list[dis.Instruction],
    innermost_handlers: dict[int, int],
    chains: dict[int, set[int]],
) -> Iterator[tuple[int, set[int]]]:
    """Yield the offset of each guard, with the offsets of its code and of that code's copies.

    Bytecode does not mark guards, so every handler that is not an ``except`` clause counts as one.

    For the offset of an instruction, ``innermost_handlers`` has its innermost exception handler,
    and ``chains`` all the handlers through which its exception can pass.
    """
    lines = {
        instruction.offset: instruction.positions and instruction.positions.lineno
        for instruction in instructions
    }
    for first, second in itertools.pairwise(instructions):
        starts_handler = first.opname == "PUSH_EXC_INFO"
        is_bare_except = second.opname == "POP_TOP"
        if not starts_handler or is_bare_except:
            continue
        guard = first.offset
        # The compiler gives each handler a second one, for exceptions in the first one's code. So
        # the guard's code is what reaches the second handler without passing through the guard.
        handler_of_guard = innermost_handlers[guard]
        opnames = {
            instruction.opname
            for instruction in instructions
            if innermost_handlers.get(instruction.offset) == handler_of_guard
        }
        if opnames & {"CHECK_EXC_MATCH", "CHECK_EG_MATCH"}:  # it is an ``except`` clause
            continue
        block_start = min(
            (offset for offset, chain in chains.items() if guard in chain), default=-1
        )
        guard_code = [
            offset
            for offset, chain in chains.items()
            if handler_of_guard in chain and guard not in chain
        ]
        guard_lines = {lines[offset] for offset in guard_code if offset != guard}
        # Copies are recognized by their line numbers. The expression of a ``with`` statement has
        # the same line as its exit, and is excluded because it precedes the block.
        code_and_copies = {
            offset for offset, line in lines.items() if offset > block_start and line in guard_lines
        }
        yield guard, code_and_copies


def _has_enclosing_handlers(
    code: CodeType,
    instruction: dis.Instruction,
    following: dis.Instruction | None,
    *,
    has_handler: bool,
) -> bool:
    """Return whether an exception at an instruction is known to reach its enclosing handlers.

    The exception table has gaps: the compiler omits a jump whose condition it inverts, or which it
    adds itself. So only some kinds of instructions are trusted. Every loop contains one of them,
    and can therefore be stopped.

    ``following`` is the next instruction, if any. ``has_handler`` is whether the table has an entry
    for ``instruction``.
    """
    if instruction.opname.startswith("POP_JUMP"):
        return has_handler
    if instruction.opname == "JUMP_BACKWARD":
        # This jump is trusted only in ``while True: pass``, which has nowhere else to stop.
        loop_opcodes = set(code.co_code[instruction.argval : instruction.offset : 2])
        return loop_opcodes <= {dis.opmap["NOP"]}
    is_condition = following is not None and following.opname.startswith("POP_JUMP")
    return is_condition or instruction.opname.startswith(_OPERATIONS + _STATEMENT_ENDS)
