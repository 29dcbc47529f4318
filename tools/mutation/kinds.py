"""Selecting the mutants of one kind of bug, which tests of the normal case cannot notice."""

import ast
import re

from tools.mutation.mutants import EXTREMES, is_suppress

ORDERINGS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)
CLOCKS = re.compile(r"\bnow\b|clock\(|\.time\(\)|monotonic\(|steady_seconds\(|call_later\(")


def lets_value_fall(mutant):
    """Whether a value that may only rise, or only fall, now follows its input."""
    match mutant.statement, mutant.old:
        case ast.Assign([ast.Attribute() as target]), ast.Call(ast.Name(name)) if name in EXTREMES:
            is_kept = ast.unparse(target) in _names(mutant.new)
            return not is_kept and ast.unparse(target) in _names(mutant.old)
    return bool(_unguarded(mutant) & _names(*_orderings(mutant.old)))


def repeats_first_time(mutant):
    """Whether an assignment that is meant for the first time now happens every time."""
    if isinstance(mutant.statement, ast.Assign) and isinstance(mutant.old, ast.BoolOp):
        return bool(_assigned([mutant.statement]) & (_names(mutant.old) - _names(mutant.new)))
    return bool(_unguarded(mutant)) and not lets_value_fall(mutant)


def drops_condition(mutant):
    """Whether an expression with ``and`` or ``or`` has lost one of its operands."""
    return isinstance(mutant.old, ast.BoolOp) and not isinstance(mutant.new, ast.Constant)


def drops_error(mutant):
    """Whether a handler, or a check of an error's class, has lost one of its classes."""
    if isinstance(mutant.old, ast.Call) and is_suppress(mutant.old.func):
        return True
    for node in ast.walk(mutant.statement):
        match node:
            case ast.ExceptHandler(classes) | ast.Call(ast.Name("isinstance"), [_, classes]):
                if classes is mutant.old:
                    return True
    return False


def keeps_old_time(mutant):
    """Whether an assignment that reads a clock is gone, so that a timer is not restarted."""
    is_removed = isinstance(mutant.old, ast.Assign) and isinstance(mutant.new, ast.Pass)
    return is_removed and bool(CLOCKS.search(ast.unparse(mutant.old.value)))


KINDS = {
    "rising": lets_value_fall,
    "first-time": repeats_first_time,
    "condition": drops_condition,
    "error": drops_error,
    "timer": keeps_old_time,
}


def _unguarded(mutant):
    """Return the attributes that are assigned under a condition on themselves, if the mutant
    removes that condition."""
    statement, old, new = mutant.statement, mutant.old, mutant.new
    if not isinstance(statement, ast.If) or old is not statement.test:
        return set()
    if isinstance(statement.body[-1], ast.Return | ast.Raise | ast.Continue):
        is_weaker = _is_weaker(old, new, False, ast.Or)
        later = [each for each in ast.walk(mutant.function) if isinstance(each, ast.Assign)]
        guarded = [each for each in later if each.lineno > statement.end_lineno]
    else:
        is_weaker, guarded = _is_weaker(old, new, True, ast.And), statement.body
    return _assigned(guarded) & (_names(old) - _names(new)) if is_weaker else set()


def _is_weaker(old, new, constant, operator):
    if isinstance(old, ast.BoolOp) and isinstance(old.op, operator):
        return not isinstance(new, ast.Constant)
    return isinstance(new, ast.Constant) and new.value is constant


def _assigned(statements):
    assignments = [each for each in statements if isinstance(each, ast.Assign)]
    targets = [node for each in assignments for target in each.targets for node in ast.walk(target)]
    return {
        ast.unparse(node)
        for node in targets
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    }


def _orderings(node):
    found = [each for each in ast.walk(node) if isinstance(each, ast.Compare)]
    return [each for each in found if isinstance(each.ops[0], ORDERINGS)]


def _names(*nodes):
    found = [each for node in nodes for each in ast.walk(node)]
    return {ast.unparse(each) for each in found if isinstance(each, ast.Attribute)}
