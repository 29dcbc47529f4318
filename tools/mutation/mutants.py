"""Generating mutants of a source file, and activating one in the running process."""

import ast
import copy
import gc
import sys
from dataclasses import dataclass
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType

_PAIRS = [
    (ast.Lt, ast.LtE),
    (ast.Gt, ast.GtE),
    (ast.Eq, ast.NotEq),
    (ast.Is, ast.IsNot),
    (ast.In, ast.NotIn),
    (ast.Add, ast.Sub),
    (ast.Mult, ast.Div),
    ("min", "max"),
    ("any", "all"),
]
SWAPPED = dict(_PAIRS) | {second: first for first, second in _PAIRS}
EXTREMES = ("min", "max")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
REMOVABLE = (ast.Expr, ast.AugAssign, ast.Raise, ast.Delete, ast.Break, ast.Continue)


@dataclass
class Mutant:
    """The replacement of one node, within a statement of a function or method."""

    path: Path
    tree: ast.Module
    function: ast.FunctionDef
    statement: ast.stmt
    old: ast.AST
    new: ast.AST

    @property
    def lines(self):
        """The lines of which a test must run at least one to reach the mutant."""
        return range(self.statement.lineno, self.old.end_lineno + 1)

    def __str__(self):
        where = f"{self.path.parent.name}/{self.path.name}:{self.old.lineno}"
        return f"{where}: {ast.unparse(self.old)[:120]}  ->  {ast.unparse(self.new)[:120]}"

    def activate(self):
        """Replace the function's code, now or at its import; return False if that is impossible."""
        tree = copy.deepcopy(self.tree, {id(self.old): ast.copy_location(self.new, self.old)})
        module = compile(ast.fix_missing_locations(tree), str(self.path), "exec")
        first_line = min(node.lineno for node in (self.function, *self.function.decorator_list))
        key = (str(self.path), self.function.name, first_line)
        code = next(code for code in _nested_code(module) if _key(code) == key)
        files = {vars(each).get("__file__") for each in [*sys.modules.values()] if each}
        if str(self.path) not in files:  # some modules cannot be imported before their test runs
            sys.meta_path.insert(0, _LaterImport(str(self.path), module))
            return True
        gc.unfreeze()
        functions = [
            each
            for each in gc.get_objects()
            if type(each) is FunctionType
            and _key(each.__code__) == key
            and each.__code__.co_freevars == code.co_freevars
        ]
        gc.freeze()
        for function in functions:
            function.__code__ = code
        return bool(functions)


class _LaterImport(SourceFileLoader):
    """Finds the module of one file, and loads other code for it."""

    def __init__(self, path, code):
        super().__init__("", path)
        self._code = code

    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.origin != self.path:
            return None
        self.name, spec.loader = name, self
        return spec

    def get_code(self, name):
        return self._code


def mutants_of(path):
    """Yield the mutants of all function bodies in a file, in source order."""
    tree = ast.parse(path.read_text())
    for function in _functions(tree):
        for top in function.body:
            for statement, node in _walk(top, top):
                for old, new in _replacements(node, function):
                    if ast.dump(old) != ast.dump(new):
                        yield Mutant(path, tree, function, statement, old, new)


def is_suppress(callee):
    """Whether a node names ``contextlib.suppress``."""
    return ast.unparse(callee) in ("suppress", "contextlib.suppress")


def _key(code):
    return code.co_filename, code.co_name, code.co_firstlineno


def _nested_code(code):
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested_code(constant)


def _functions(node):
    for child in ast.iter_child_nodes(node):
        if isinstance(child, FUNCTIONS):
            yield child
        else:
            yield from _functions(child)


def _walk(node, statement):
    """Yield nodes with their statements, except docstrings, message texts and assertions."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or isinstance(node, ast.JoinedStr | ast.Assert | ast.pattern):
        return
    statement = node if isinstance(node, ast.stmt) else statement
    yield statement, node
    for child in ast.iter_child_nodes(node):
        yield from _walk(child, statement)


def _replacements(node, function):
    """Yield pairs of a node and its faulty replacement."""
    match node:
        case ast.If(test) | ast.IfExp(test):
            yield test, ast.Constant(False)
            yield test, ast.Constant(True)
        case ast.BoolOp(op, values):
            for value in values:
                rest = [each for each in values if each is not value]
                yield node, ast.BoolOp(op, rest) if len(rest) > 1 else copy.copy(rest[0])
        case ast.Compare(left, ops, comparators):
            for index, op in enumerate(ops):
                changed = [*ops[:index], SWAPPED[type(op)](), *ops[index + 1 :]]
                yield node, ast.Compare(left, changed, comparators)
        case ast.BinOp(left, op, right) if type(op) in SWAPPED:
            yield node, ast.BinOp(left, SWAPPED[type(op)](), right)
        case ast.Call(ast.Name(name), args, keywords) if name in SWAPPED:
            yield node, ast.Call(ast.Name(SWAPPED[name], ast.Load()), args, keywords)
            if name in EXTREMES and len(args) == 2 and not keywords:
                for kept in args:
                    if not isinstance(kept, ast.Starred):
                        yield node, copy.copy(kept)
        case ast.Call(callee, [_, _, *_] as args) if is_suppress(callee):
            for arg in args:
                yield node, ast.Call(callee, [each for each in args if each is not arg], [])
        case ast.Call(ast.Name("isinstance"), [_, ast.BinOp(left, ast.BitOr(), right) as classes]):
            yield classes, copy.copy(left)
            yield classes, copy.copy(right)
        case ast.Call(callee, args, keywords):
            for keyword in keywords:
                yield (
                    node,
                    ast.Call(callee, args, [each for each in keywords if each is not keyword]),
                )
        case ast.List(items, ast.Load()) | ast.Tuple(items, ast.Load()):
            for item in items:  # such as a comparison that guards a transaction
                yield node, type(node)([each for each in items if each is not item], ast.Load())
        case ast.Constant(bool(value)):
            yield node, ast.Constant(not value)
        case ast.Constant(int(value)):
            yield node, ast.Constant(value + 1)
        case ast.Assign([ast.Name(name)]) if _is_bound_before(name, node, function):
            yield node, ast.Pass()
        case ast.Assign([ast.Attribute() | ast.Subscript(), *_]) if function.name != "__init__":
            yield node, ast.Pass()
        case _ if isinstance(node, REMOVABLE):
            yield node, ast.Pass()


def _is_bound_before(name, statement, function):
    """Removing the first assignment would cause only a ``NameError``, which any test notices."""
    return any(
        name in (getattr(node, "id", None), getattr(node, "arg", None))
        and node.lineno < statement.lineno
        for node in ast.walk(function)
    )
