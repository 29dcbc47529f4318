"""Finds the mistakes in a new ``Machine`` that do not prevent its start, but cause harm later."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from clusterconsensus.codec.models import encode_field
from clusterconsensus.machine.snapshots.attributes import Attributes


def hazards(attributes: Attributes, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield warnings about the attributes of a state machine that has not started yet.

    An attribute gets one if its value is not the default that the class declares. ``attributes``
    describes the class, and ``values`` the instance.
    """
    for name in attributes.annotations:
        value = values[name]
        initial = attributes.initial[name]
        with suppress(TypeError, ValueError):  # an initial value that cannot be compared
            # Objects without ``__eq__`` always differ from their copies, so compare encodings too.
            if value != initial and encode_field(value) != encode_field(initial):
                yield (
                    f"{attributes.owner}.{name} does not start with the value that the class "
                    "declares. That data counts only if this member now creates the cluster, and "
                    "is replaced otherwise: pass it to a method with call instead"
                )
