"""Diffs of functions, applied to the running program for a while.

A *hunk* names a function and has lines that leave it, lines that come, and lines that only show the
place. What it replaces must stand in the function exactly once, so that code which has changed
breaks the diff loudly instead of leaving a change that is none. How far the code is indented does
not matter.

A function gets the code that it would have if its source were changed, and its own code back at the
end. So whoever has imported it, or holds a bound method, has the change as well, and nothing on
disk changes.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import textwrap
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

SOURCE = Path(__file__).parents[2]
"""The directory of the package."""


class StaleMutantError(Exception):
    """A deliberate bug no longer fits the source that it changes."""


@dataclass(frozen=True)
class Hunk:
    """A change in one function.

    Arguments:
        path: Of the module, below the package: ``consensus/master.py``.
        function: Its qualified name there: ``Master._commit``.
        lines: Each behind its sign: ``-`` leaves, ``+`` comes, a space stays.
    """

    path: str
    function: str
    lines: tuple[str, ...]

    @property
    def where(self) -> str:
        return f"{self.path} {self.function}"

    @property
    def old(self) -> list[str]:
        """What stands there without the change."""
        return [line[1:] for line in self.lines if line[0] != "+"]

    def change(self, source: list[str]) -> list[str]:
        """The lines of the function with the change.

        Raises:
            StaleMutantError: what it replaces does not stand there exactly once.
        """
        old = self.old
        places = list(find(old, source))
        if len(places) != 1:
            text = "\n".join(old)
            raise StaleMutantError(f"{self.where}: {len(places)} places read\n{text}")
        (place,) = places
        shift = _indent(source[place]) - _indent(old[0])
        new = [" " * shift + line[1:] for line in self.lines if line[0] != "-"]
        return source[:place] + new + source[place + len(old) :]


def find(lines: list[str], source: list[str]) -> Iterator[int]:
    """Where these lines stand in a source, however far they are indented there."""
    wanted = _flush(lines)
    first = lines[0].strip()
    for place, line in enumerate(source):
        if line.strip() == first and _flush(source[place : place + len(lines)]) == wanted:
            yield place


def _flush(lines: list[str]) -> list[str]:
    return textwrap.dedent("\n".join(lines)).split("\n")


def _indent(line: str) -> int:
    return len(line) - len(line.lstrip())


@dataclass(frozen=True)
class Source:
    """The lines of a module, and where its functions stand in them, by qualified name."""

    lines: list[str]
    functions: dict[str, slice]

    def function(self, name: str) -> list[str]:
        """The lines of one function; none if there is no such function."""
        return self.lines[self.functions.get(name, slice(0))]


@cache
def source(path: str) -> Source:
    """A module of the library.

    Raises:
        StaleMutantError: there is none.
    """
    try:
        text = (SOURCE / path).read_text()
    except FileNotFoundError:
        raise StaleMutantError(f"there is no {path}") from None
    functions: dict[str, slice] = {}

    def visit(body: Iterable[ast.stmt], prefix: str) -> None:
        for node in body:
            if isinstance(node, ast.ClassDef):
                visit(node.body, f"{prefix}{node.name}.")
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                functions[prefix + node.name] = slice(node.lineno - 1, node.end_lineno)

    visit(ast.parse(text).body, "")
    return Source(text.split("\n"), functions)


@cache
def changed(hunks: tuple[Hunk, ...]) -> dict[tuple[str, str], list[str]]:
    """The lines of each function that these hunks change, with the changes; by path and name.

    Raises:
        StaleMutantError: one of them does not fit.
    """
    found: dict[tuple[str, str], list[str]] = {}
    for hunk in hunks:
        module = source(hunk.path)
        if hunk.function not in module.functions:
            raise StaleMutantError(f"{hunk.path} has no function {hunk.function}")
        place = hunk.path, hunk.function
        found[place] = hunk.change(found.get(place) or module.function(hunk.function))
    return found


@contextmanager
def applied(hunks: tuple[Hunk, ...]) -> Iterator[None]:
    """The context in which functions are changed.

    Raises:
        StaleMutantError: on entering: a hunk does not fit the source.
    """
    with ExitStack() as stack:
        for path, function in changed(hunks):
            held = _function(path, function)
            code = _compiled(hunks, path, function)
            if not code.co_freevars:  # as where a diff takes out the only super()
                code = code.replace(co_freevars=held.__code__.co_freevars)
            stack.callback(setattr, held, "__code__", held.__code__)
            held.__code__ = code
        yield


@cache
def _compiled(hunks: tuple[Hunk, ...], path: str, function: str) -> CodeType:
    """The code of a function with the changes. It is compiled alone, but for the classes that it
    stands in and its line: whole modules take long."""
    names = function.split(".")
    heads = [f"{'    ' * depth}class {name}:" for depth, name in enumerate(names[:-1])]
    above = [""] * (source(path).functions[function].start - len(heads))
    text = "\n".join([*above, *heads, *changed(hunks)[path, function]])
    flags = annotations.compiler_flag  # as every module has it
    code: CodeType = compile(text, f"<mutant of {path}>", "exec", flags, dont_inherit=True)
    for name in names:
        inner = [each for each in code.co_consts if isinstance(each, CodeType)]
        code = next(each for each in reversed(inner) if each.co_name == name)
    return code


def _function(path: str, function: str) -> FunctionType:
    """The function itself, behind whatever decorates it."""
    name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    held: Any = importlib.import_module(f"clusterconsensus.{name}")
    for each in function.split("."):
        held = vars(held)[each]
    if isinstance(held, property):
        held = held.fget
    held = inspect.unwrap(held)
    assert isinstance(held, FunctionType)
    return held
