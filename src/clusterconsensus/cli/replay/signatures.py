"""Compares the signature that was logged with a call with that of the replaying class."""

from collections import Counter
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from clusterconsensus.cli.replay.messages import AppliedCall
from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.machine.base import method_of
from clusterconsensus.machine.fields import record_fields, types_in
from clusterconsensus.machine.methods.method import Method, Signature, decode_signature
from clusterconsensus.machine.methods.signatures import logged_with


def compare_signature(
    call: AppliedCall, machine: Any, change: object, signatures: bytes
) -> AppliedCall:
    """Return a call of a ``Machine``, marked with how its logged signature differs."""
    try:
        method = method_of(type(machine), call.method)
    except InvalidChangeError:
        return call
    logged = logged_with(change, signatures).signature
    if not logged or logged in method.own_signatures:
        return call
    is_other, lacks_fields = _compare(method, logged)
    own = _constant_signature(method)
    return replace(
        call, has_other_signature=is_other, signature=own, lacks_result_fields=lacks_fields
    )


@lru_cache(maxsize=256)
def _compare(method: Method, encoded: bytes) -> tuple[bool, bool]:
    logged = decode_signature(encoded)
    own = method.signature
    return _names(logged) != _names(own), bool(_result_fields(logged) - _result_fields(own))


@lru_cache(maxsize=256)
def _constant_signature(method: Method) -> bytes:
    """Return a method's signature with its defaults, or b"" if a factory computes one of them."""
    for kind in types_in(*method.annotations.values(), with_bounds=True):
        for field in record_fields(kind) or ():
            if callable(field.factory) and not field.full_default:
                return b""
    return method.encoded_signature + method.encoded_defaults


def _names(signature: Signature) -> tuple[object, ...]:
    """Return a signature without the values of its defaults, which may differ between hosts.

    Of the result, only the number of records counts: each version gives them the logged fields.
    """
    fields = {name: len(defaults) for name, defaults in signature.fields.items()}
    return signature.positional, set(signature.defaults), fields, len(signature.results)


def _result_fields(signature: Signature) -> Counter[str]:
    return Counter(name for fields in signature.results.values() for name in fields)
