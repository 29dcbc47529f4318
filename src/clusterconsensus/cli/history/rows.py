"""The rows of ``history calls``, as text and as JSON. Both are safe for a terminal."""

from collections.abc import Iterator
from typing import Any

import msgspec

from clusterconsensus.cli.history.values import ABSENT, Difference, Plain, to_json
from clusterconsensus.cli.replay.values import shown
from clusterconsensus.util.printable import printable

MAX_LINE_CHARACTERS = 2_000
MAX_SHOWN_CHANGES = 20
"""The most paths that the text of one call lists. JSON has all."""


class RecordedCall(msgspec.Struct):
    """A call that took effect. Without the code, it has neither a result nor an exception."""

    caller: str
    method: str
    arguments: list[Plain]
    named: dict[str, Plain]
    version: int
    result: Plain = ABSENT
    exception: str = ""
    changes: list[Difference] = []


def call_text(seq: int, time: str, call: RecordedCall) -> str:
    """Return a line for a call, and one for each value that it has changed."""
    named = [f"{name}={shown(value)}" for name, value in call.named.items()]
    text = f"{call.method}({', '.join([*map(shown, call.arguments), *named])})"
    if call.method == "transaction":  # a store's, whose keys lie deep in long arguments
        keys = dict.fromkeys(map(shown, _written_keys(call.arguments)))
        if omitted := [key for key in keys if key not in text]:
            text += f" with the keys {', '.join(omitted)}"
    if call.exception:
        text += f" raised {call.exception}"
    elif call.result is not ABSENT and call.result is not None:
        text += f" returned {shown(call.result)}"
    lines = [f"entry:{seq}  {time}  {call.caller}  {text}"]
    lines += [f"    {_change_text(each)}" for each in call.changes[:MAX_SHOWN_CHANGES]]
    if len(call.changes) > MAX_SHOWN_CHANGES:
        lines.append(f"    and {len(call.changes) - MAX_SHOWN_CHANGES:,} more, which --json lists")
    return "".join([f"{printable(line, MAX_LINE_CHARACTERS)}\n" for line in lines])


def _written_keys(transaction: list[Plain]) -> Iterator[bytes]:
    """Yield the keys that a store's transaction may put or delete, in either branch."""
    for branch in transaction[1:]:
        for operation in branch if isinstance(branch, list) else ():
            match operation:
                case ["put" | "delete", bytes(key), *_]:
                    yield key
                case ["transaction", *inner]:
                    yield from _written_keys(inner)


def _change_text(change: Difference) -> str:
    if change.old is ABSENT:
        return f"{change.path}: added as {shown(change.new)}"
    if change.new is ABSENT:
        return f"{change.path}: removed, was {shown(change.old)}"
    return f"{change.path}: {shown(change.old)} became {shown(change.new)}"


def call_json(seq: int, time: str, call: RecordedCall) -> str:
    """Return a line with a JSON object, which omits whatever is absent."""
    row: dict[str, Any] = {
        "entry": seq,
        "time": time,
        "caller": call.caller,
        "method": call.method,
        "arguments": call.arguments,
        "named": call.named,
        "version": call.version,
    }
    if call.exception:
        row["exception"] = call.exception
    elif call.result is not ABSENT:
        row["result"] = call.result
    if call.changes:
        row["changes"] = [
            {
                key: value
                for key, value in msgspec.structs.asdict(each).items()
                if value is not ABSENT
            }
            for each in call.changes
        ]
    return to_json(row) + "\n"


def event_text(seq: int, time: str, event: str) -> str:
    return f"entry:{seq}  {time}  -- {event}\n"


def event_json(seq: int, time: str, event: str) -> str:
    return to_json({"entry": seq, "time": time, "event": event}) + "\n"
