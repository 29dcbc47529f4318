"""The interface of the last release still exists, with compatible signatures."""

from __future__ import annotations

import asyncio
from itertools import takewhile

import pytest

from tests.project.interface.offered import RELEASED, offered


@pytest.mark.essential
def test_released_interface_is_still_available() -> None:
    now = asyncio.run(offered())
    parts = RELEASED.read_text().strip().split("\n\n")
    assert len(parts) == len(now)
    for part in parts:
        title, *lines = part.splitlines()
        assert not broken(lines, now[title.removeprefix("# ")])


def broken(released: list[str], offered: list[str]) -> list[str]:
    """List the incompatibilities with the released interface."""
    was, now = split(released), split(offered)
    now = inherited(now) | now
    faults = [f"{name}: gone" for name in was if name not in now]
    for name in was.keys() & now.keys():
        faults += [f"{name}: {fault}" for fault in misfits(was[name], now[name])]
    # Users implement protocols themselves, so a new protocol member breaks their classes.
    protocols = {name.removesuffix(" is Protocol") for name in was if name.endswith(" is Protocol")}
    faults += [
        f"{name}: new in a protocol"
        for name in now.keys() - was.keys()
        if name.rpartition(".")[0] in protocols
    ]
    return sorted(faults)


def inherited(names: dict[str, list[str] | None]) -> dict[str, list[str] | None]:
    """Return the members that each class inherits from another public class."""
    found: dict[str, list[str] | None] = {}
    for kind, is_one, base in (name.partition(" is ") for name in names):
        if is_one:
            own = (name for name in names if name.rpartition(".")[0] == base)
            found |= {kind + name.removeprefix(base): names[name] for name in own}
    return found


def split(lines: list[str]) -> dict[str, list[str] | None]:
    """Each name with its arguments, or None if it is not called."""
    found: dict[str, list[str] | None] = {}
    for line in lines:
        name, is_called, arguments = line.partition("(")
        found[name.strip()] = [*filter(None, arguments[:-1].split(", "))] if is_called else None
    return found


def misfits(was: list[str] | None, now: list[str] | None) -> list[str]:
    """Why a call that fitted the old arguments may not fit the new ones."""
    if was is None or now is None:
        return [] if was is now else ["called in one version only"]
    old, new = (dict(each.partition("=")[::2] for each in held) for held in (was, now))
    takes_any = any(name.startswith("**") for name in new)
    faults = [f"{name} is gone" for name in old if name not in new and not takes_any]
    faults += [
        f"{name} must be given"
        for name, default in new.items()
        if not default and name[0] not in "*/" and old.get(name, "new")
    ]
    faults += [
        f"{name} is a switch in one version only"
        for name in old.keys() & new.keys()
        if "False" in (old[name], new[name]) and old[name] != new[name]
    ]
    faults += [f"{name} can no longer be named" for name in unnamed(new) - unnamed(old)]
    order = [name for name in placed(old) if name in new]
    if placed(new)[: len(order)] != order:
        faults.append(f"the order is {', '.join(placed(new))}")
    return faults


def placed(arguments: dict[str, str]) -> list[str]:
    """Return the parameters that may be positional."""
    return [*takewhile("*".__ne__, filter("/".__ne__, arguments))]


def unnamed(arguments: dict[str, str]) -> set[str]:
    """Return the positional-only parameters."""
    return set(takewhile("/".__ne__, arguments)) if "/" in arguments else set()


@pytest.mark.parametrize(
    ("was", "now", "fault"),
    [
        ("f", "g", "f: gone"),
        ("f()", "f", "f: called in one version only"),
        ("f", "f()", "f: called in one version only"),
        ("f(a, b=...)", "f(a)", "f: b is gone"),
        ("f(a, b=...)", "f(a, b)", "f: b must be given"),
        ("f(a)", "f(a, *, b)", "f: b must be given"),
        ("f(a, b)", "f(b, a)", "f: the order is b, a"),
        ("f(a, b)", "f(a, *, b)", "f: the order is a"),
        ("f(a)", "f(a, /)", "f: a can no longer be named"),
        (
            "run (*, quick=False)",
            "run (*, quick=...)",
            "run: quick is a switch in one version only",
        ),
        ("f(a)", "f(a=..., b=...)", ""),
        ("f(a, *, b=...)", "f(a, **options)", ""),
    ],
)
def test_incompatible_signature_change_is_detected(was: str, now: str, fault: str) -> None:
    assert broken([was], [now]) == ([fault] if fault else [])


def test_inherited_method_is_not_reported_as_removed() -> None:
    now = ["Child is Parent", "Parent.call(name)"]
    assert not broken(["Child.call(name)"], now)
    assert broken(["Child.call(name, age)"], now) == ["Child.call: age is gone"]


def test_new_protocol_method_is_reported_as_breaking() -> None:
    was = ["State is Protocol", "State.apply(change)"]
    assert broken(was, [*was, "State.undo()"]) == ["State.undo: new in a protocol"]
    assert not broken(was, [*was, "States.undo()"])
