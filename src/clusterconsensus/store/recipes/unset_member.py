"""The member of a stored JSON object that lists the unset fields of a value's pydantic models.

The first object of the first model carries it, for the whole value::

    {"clusterconsensus.unset":[[["name"],[[]]]],"name":null,"city":"Oslo"}

Readers that do not know the member ignore it, as they ignore any unknown field. A model that would
reject or keep an unknown field gets the member inside a duplicate of its first key. Those readers
then use the last value of that key::

    {"name":{"clusterconsensus.unset":[[["name"],[[]]]]},"name":null,"city":"Oslo"}
"""

import re
from typing import Any

import msgspec

from clusterconsensus.codec.records import is_root_model
from clusterconsensus.codec.unset import Unset

NAME = b'"clusterconsensus.unset":'

# No possessive quantifiers: Python 3.11 before 3.11.5 matches some of them wrongly. Instead, each
# repetition of a group takes a whole run of characters, because it costs memory for backtracking.
_STRING = rb'"[^"\\]*(?:\\.[^"\\]*)*"'
_FIRST_KEY = re.compile(rb'[^"{]*(?:(?:%s|\{\})[^"{]*)*\{(%s):' % (_STRING, _STRING))
_MEMBER = re.escape(NAME) + rb"(\[[][0-9,]*(?:%s(?!:)[][0-9,]*)*)" % _STRING
_FORMS = re.compile(rb"\{(?:%s|%s:\{%s\})," % (_MEMBER, _STRING, _MEMBER))


def with_member(model: Any, data: bytes, unset: Unset) -> bytes | None:
    """Return the JSON of a model with the member, or None if it has no object to carry that."""
    if not (key := _FIRST_KEY.match(data)):
        return None
    member = NAME + msgspec.json.encode(unset)
    if is_root_model(type(model)) or model.model_config.get("extra") in ("allow", "forbid"):
        member = b"%s:{%s}" % (key[1], member)
    return b"%s%s,%s" % (data[: key.start(1)], member, data[key.start(1) :])


def without_member(data: bytes) -> tuple[bytes, Unset]:
    """Return JSON without the member, and the unset fields that it has listed."""
    if not (found := _FORMS.search(data)):
        return data, []
    unset: Unset = msgspec.json.decode(found[1] or found[2], type=Unset)
    return data[: found.start() + 1] + data[found.end() :], unset
