"""A form of a submit's body in which large byte strings travel beside the JSON.

JSON holds bytes as base64 text, which the member must scan, parse and decode. Here the JSON has an
empty string in the place of each large value, and MessagePack joins it with those values.
"""

from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from clusterconsensus import calls
from clusterconsensus.transport.responder import BadRequestError

MEDIA_TYPE = "application/vnd.clusterconsensus.attachments"

MIN_BYTES = 32 * 1024
"""A shorter value stays in the JSON."""
MAX_SEARCHED_ITEMS = 16
"""A longer list within a change is not searched, because its values are unlikely to be large."""
MAX_ATTACHMENTS = 1024
"""More values than a request has room for."""
MAX_DEPTH = 128
"""A depth that no valid change reaches."""


class TypedChanges(list[Any]):
    """Changes that a member converts to their types, so that it gets the same bytes either way."""


class Attachment(msgspec.Struct, array_like=True):
    """A value that was taken out of a submit."""

    path: Annotated[list[int], msgspec.Meta(min_length=1, max_length=MAX_DEPTH)]
    """Its index in the list of changes, and in each further list that encloses it."""
    value: bytes


class _Body(msgspec.Struct, array_like=True):
    json: bytes
    attachments: Annotated[list[Attachment], msgspec.Meta(max_length=MAX_ATTACHMENTS)]


_decode = msgspec.msgpack.Decoder(_Body).decode


def encode(call: calls.Submit) -> bytes | None:
    """Return the body of a submit, or None if it must be plain JSON or has no large value."""
    if not (call.packed or isinstance(call.changes, TypedChanges)):
        return None
    attachments: list[Attachment] = []
    plain = msgspec.to_builtins(call.changes, builtin_types=[bytes])
    changes = [_detach(change, [index], attachments) for index, change in enumerate(plain)]
    if not attachments:
        return None
    json = msgspec.json.encode(replace(call, changes=changes))
    return msgspec.msgpack.encode(_Body(json, attachments))


def _detach(part: object, path: list[int], attachments: list[Attachment]) -> object:
    """Return a part of a change without its large values, and add those to a list."""
    if isinstance(part, bytes) and len(part) >= MIN_BYTES:
        attachments.append(Attachment(path, part))
        return ""
    if isinstance(part, list | tuple) and len(part) <= MAX_SEARCHED_ITEMS:
        return [_detach(item, [*path, index], attachments) for index, item in enumerate(part)]
    return part


def split(body: bytes) -> tuple[bytes, list[Attachment]]:
    """Return the JSON and the attachments of a body; raises ``BadRequestError``."""
    try:
        parts = _decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequestError(f"invalid request body with attachments: {error}") from None
    return parts.json, parts.attachments


def attach(call: calls.Call, attachments: list[Attachment]) -> None:
    """Put the attachments back into a decoded submit; raises ``BadRequestError``."""
    for attachment in attachments:
        holder: Any = None
        part: Any = call.changes if isinstance(call, calls.Submit) else None
        for index in attachment.path:
            holder = part
            part = holder[index] if isinstance(holder, list) and 0 <= index < len(holder) else None
        if part != "":
            raise BadRequestError(
                f"the attachment at {attachment.path} must replace an empty string in the changes"
            )
        holder[attachment.path[-1]] = attachment.value
