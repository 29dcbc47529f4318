"""Runs random calls and queries of any class on both engines: of live objects, and of cells."""

import ast
import enum
from datetime import UTC, datetime
from decimal import Decimal
from random import Random
from typing import Any, Literal, get_args

import msgspec

from clusterconsensus import Machine
from clusterconsensus.codec import result_encoder
from clusterconsensus.codec.annotations import alternatives, class_of, field_types, has_fields
from clusterconsensus.machine import base
from clusterconsensus.machine.methods.guard import Guard
from clusterconsensus.machine.methods.method import QUERY_MARK
from clusterconsensus.machine.methods.outboxes import outboxes_of
from clusterconsensus.machine.methods.queries import bind_query
from clusterconsensus.state import Context
from tests.machine.cells.kit import CODEC, Members, check_invariants, copy_of, module_of

ENCODE = result_encoder(CODEC)


def definitions_in(source):
    """Return the imports, classes, functions and constants of a program, up to its last machine."""
    body = ast.parse(source).body
    last = max(
        n for n, each in enumerate(body) if "(Machine" in ast.unparse(each).partition("\n")[0]
    )
    return ast.unparse(ast.Module(body[: last + 1], []))


def random_value(hint, rng):
    """Return plain data for an annotation. There are few values, so that calls meet each other."""
    hint = rng.choice(alternatives(hint))
    cls, arguments = class_of(hint), get_args(hint)
    if cls is Literal:
        return rng.choice(arguments)
    if has_fields(cls):
        return {name: random_value(each, rng) for name, each in field_types(hint).items()}
    if isinstance(cls, enum.EnumType):
        return rng.choice(list(cls)).value
    if cls is dict:
        return {random_value(arguments[0], rng): random_value(arguments[1], rng) for _ in range(2)}
    if cls is tuple and ... not in arguments:
        return [random_value(each, rng) for each in arguments]
    if arguments:
        return [random_value(arguments[0], rng) for _ in range(rng.randrange(3))]
    choices = {
        int: (1, 2, 3, 4),
        float: (1.0, 30.0),
        bool: (True, False),
        Decimal: ("1.50",),
        datetime: (datetime(2030, 1, 1, tzinfo=UTC),),
        type(None): (None,),
    }
    return rng.choice(choices.get(cls, ("ada", "ann", "bob")))


def _outcome(function, *arguments, **named):
    try:
        return function(*arguments, **named)
    except Exception as error:
        return type(error).__name__, str(error)


def _state(machine):
    return {
        name: list(value.items()) if hasattr(value, "items") else value
        for name, value in vars(machine).items()
    }


def compare(source, seed, count):
    """Assert that both engines agree, and return the number of calls and queries that succeeded."""
    rng = Random(seed)
    old_class, new_class = (_machine_in(module_of(source)) for _ in range(2))
    old, members = old_class(), Members(new_class)
    guard = Guard(old, lambda _: False)
    guard.runner.encode = ENCODE
    methods = base.methods_of(old_class)
    outboxes = {each.method: each.attribute for each in outboxes_of(old)}
    successes = 0
    for number in range(1, count + 1):
        name = rng.choice(sorted(methods))
        hints = methods[name].annotations
        arguments = [
            random_value(hints.get(each, Any), rng) for each in methods[name].signature.positional
        ]
        if name in outboxes and (items := getattr(old, outboxes[name])):
            arguments[:2] = next(iter(items.items()))
        change = CODEC.encode_change([name, arguments, {}])
        if hasattr(getattr(old_class, name), QUERY_MARK):
            expected = _outcome(_old_answer, old, change)
            got = _outcome(_new_answer, rng.choice(members.all), change)
        else:
            version = old_class.__state_version__
            old_context, context = (
                Context(number, 0, 9.0 * number, 1, number, version=version) for _ in "12"
            )
            expected = _outcome(_old_result, guard, change, old_context)
            got = _outcome(_new_result, members, change, context)
        assert got == expected, (name, arguments, got, expected)
        successes += type(expected) is bytes
    assert copy_of(members.follower).read_encoded(_state) == ENCODE(_state(old))
    check_invariants(members.follower)
    return successes


def _machine_in(module):
    classes = [each for each in vars(module).values() if isinstance(each, type)]
    return [each for each in classes if issubclass(each, Machine) and each is not Machine][-1]


def _old_answer(machine, change):
    return ENCODE(bind_query(machine, CODEC.decode_change(change))(machine))


def _new_answer(engine, change):
    return engine.read_encoded(bind_query(engine.state, CODEC.decode_change(change)))


def _old_result(guard, change, context):
    decoded = CODEC.decode_change(change)
    signatures = msgspec.msgpack.encode(dict(guard.signatures[decoded[0]]))
    return guard.apply(decoded, context, signatures, verify=False).data


def _new_result(members, change, context):
    execution = members.master.execute(change, context)
    members.spread(execution.writes)
    if isinstance(execution.outcome, Exception):
        raise execution.outcome
    return execution.outcome
