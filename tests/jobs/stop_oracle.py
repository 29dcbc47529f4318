"""Compares the analysis of bytecode with the syntax tree, on any source file."""

import ast
import dis
from types import CodeType

from clusterconsensus.jobs.stop_points import stop_points

SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda, ast.GeneratorExp)


def functions(code):
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from functions(each)


def lines_of(statements):
    return range(statements[0].lineno, statements[-1].end_lineno + 1)


def blocks(node):
    """Yield the lines of each guarded block of a scope, and those of its ``finally`` clause."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.With | ast.AsyncWith) and child.body[0].lineno > child.lineno:
            yield from [(lines_of(child.body), ())] * len(child.items)
        elif isinstance(child, ast.Try) and child.finalbody:
            yield lines_of(child.body + child.handlers + child.orelse), lines_of(child.finalbody)
        if not isinstance(child, SCOPES):
            yield from blocks(child)


def handlers_above(code, offset):
    """Count the handlers of ``try`` and ``with`` statements that see an exception at an offset."""
    entries, count = dis.Bytecode(code).exception_entries, 0
    while entry := next((each for each in entries if each.start <= offset < each.end), None):
        offset = entry.target
        count += dis.opname[code.co_code[offset]] == "PUSH_EXC_INFO"
    return count


def faults(source):
    """Return the number of safe points in guarded blocks, and those that would skip a guard."""
    tree, checked, wrong = ast.parse(source), 0, []
    scopes = {
        (node.name, (node.decorator_list or [node])[0].lineno): [*blocks(node)]
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    for code in functions(compile(tree, "source", "exec")):
        guarded = scopes.get((code.co_name, code.co_firstlineno))
        for step in dis.get_instructions(code) if guarded else ():
            # A function returns after its cleanup, whatever the line of that instruction.
            if step.offset in stop_points(code).safe and not step.opname.startswith("RETURN"):
                line = step.positions.lineno
                depth = sum(line in lines for lines, _ in guarded)
                is_cleanup = any(line in lines for _, lines in guarded)
                checked += bool(depth)
                if is_cleanup or handlers_above(code, step.offset) < depth:
                    wrong.append((code.co_name, line, step.opname, step.offset))
    return checked, wrong
