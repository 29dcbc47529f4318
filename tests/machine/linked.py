"""Builds and describes records that refer to each other."""

import io
from collections import deque
from dataclasses import dataclass, field
from datetime import datetime
from random import Random


@dataclass(eq=False)
class Plain:
    amount: float = 0
    parent: Plain | None = None
    children: list[Plain] = field(default_factory=list)


def thread(kind, count):
    """Return records by number, each with the one before it as its parent."""
    posts = {0: kind()}
    for number in range(1, count):
        posts[number] = kind(amount=number + 0.5, parent=posts[number - 1])
    return posts


def family(kind, seed, count=40):
    """Return some of the records of a random graph with cycles."""
    rng = Random(seed)
    made = [kind()]
    for number in range(count):
        parent = rng.choice(made)
        made.append(kind(amount=rng.choice([number, number + 0.5]), parent=parent))
        rng.choice([parent, rng.choice(made)]).children.append(made[-1])
    return dict(enumerate(rng.sample(made, count // 4)))


def graph(value):
    """Describe all objects in a value, with a number in place of each reference."""
    numbers, found, described = {id(value): 0}, [value], []

    def reference(part):
        if part is None or isinstance(part, int | float | str | datetime):
            return repr(part)
        if id(part) not in numbers:
            numbers[id(part)] = len(found)
            found.append(part)
        return numbers[id(part)]

    for each in found:
        if isinstance(each, dict | frozendict):
            parts = [*each, *each.values()]
        elif isinstance(each, list | tuple | deque):
            parts = each
        else:
            parts = [getattr(each, name) for name in type(each).__annotations__]
        fields_set = getattr(each, "model_fields_set", None)
        described.append((type(each).__name__, [*map(reference, parts)], fields_set))
    return described


def installed(machine, data):
    machine.install(io.BytesIO(data))
    return machine
