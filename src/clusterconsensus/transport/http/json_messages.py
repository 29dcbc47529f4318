"""Human-readable JSON forms of the protocol messages.

The structs in ``consensus.messages`` are encoded as arrays. For each, this module derives a *JSON
form*: a struct with the same fields that is encoded as an object, with enum names instead of
numbers.

An entry's payload is opaque bytes covered by a checksum. A small payload is shown decoded if
exactly the same bytes can be rebuilt; any other is sent as base64. Light traffic is thus readable,
and heavy traffic stays cheap.
"""

from enum import IntEnum
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin

import msgspec
from msgspec import UNSET, UnsetType

from clusterconsensus.consensus import messages
from clusterconsensus.consensus.messages import Group, Message
from clusterconsensus.consensus.sessions import Request, SessionOrder
from clusterconsensus.consensus.types import Configuration, Entry, EntryKind

SHOWN_BYTES = 1024
"""The maximum size of a payload that is shown decoded."""

KINDS: tuple[type[Any], ...] = get_args(Message)

TYPE_NAMES: dict[type[Any], str] = {kind: kind.__name__.lower() for kind in KINDS} | {
    messages.StartParticipation: "start",
    messages.Submit: "submitrequest",
    messages.AddMember: "addmemberrequest",
}
"""The JSON type name of each message. ``submit`` and ``addmember`` are taken by client
endpoints.
"""


class ShownRequest(msgspec.Struct):
    """One request of a group: a change, or several that are applied as one batch."""

    change: Any = UNSET
    batch: list[Any] | UnsetType = UNSET


_ENTRY_PAYLOADS: dict[int, tuple[str, Any]] = {
    EntryKind.CHANGES: ("changes", list[Group]),
    EntryKind.CONFIG: ("configuration", Configuration),
    EntryKind.SESSION: ("session", SessionOrder),
}
"""By entry kind: the JSON field that shows the decoded payload, and the payload's type."""

_forms: dict[type[Any], type[Any]] = {}
_originals: dict[type[Any], type[Any]] = {}
_enum_fields: dict[type[Any], dict[str, type[IntEnum]]] = {Entry: {"kind": EntryKind}}
"""By struct: the enum fields that the JSON form shows by name."""


def json_form_of(kind: Any) -> Any:
    """Return the JSON form of a type, in which structs are encoded as objects."""
    origin = get_origin(kind)
    inner = get_args(kind)
    if origin is tuple:
        return tuple[tuple(map(json_form_of, inner))]  # type: ignore[misc]
    if origin is list:
        return list[json_form_of(inner[0])]  # type: ignore[misc]
    if origin in (Union, UnionType):
        return Union[tuple(map(json_form_of, inner))]  # noqa: UP007
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        if kind not in _forms:
            _forms[kind] = _make_form(kind)
            _originals[_forms[kind]] = kind
        return _forms[kind]
    return kind


def _make_form(kind: type[msgspec.Struct]) -> type[msgspec.Struct]:
    fields: list[Any] = []
    for field in msgspec.structs.fields(kind):
        if isinstance(field.type, type) and issubclass(field.type, IntEnum):
            _enum_fields.setdefault(kind, {})[field.name] = field.type
        wanted = json_form_of(field.type)
        if field.name in _enum_fields.get(kind, ()):
            wanted = int | Literal[tuple(_enum_fields[kind][field.name].__members__)]
        default = msgspec.field() if field.required else _form_default(field.default)
        fields.append((field.name, wanted, default))
    if kind is Entry:
        fields = [field for field in fields if field[0] != "payload"]
        fields.append(("payload", bytes | UnsetType, UNSET))
        fields.extend(
            (name, json_form_of(payload_type) | UnsetType, UNSET)
            for name, payload_type in _ENTRY_PAYLOADS.values()
        )
    if kind is Group:
        fields = [field for field in fields if field[0] != "body"]
        fields.append(("body", bytes | UnsetType, UNSET))
        fields.append(("requests", list[ShownRequest] | UnsetType, UNSET))
    tag = TYPE_NAMES.get(kind, kind.__name__.lower() if kind in get_args(SessionOrder) else None)
    return msgspec.defstruct(kind.__name__, fields, tag=tag, kw_only=True)


def _form_default(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        return msgspec.field(default_factory=lambda: _convert(value, json_form_of(type(value))))
    return value


def _convert[T](value: Any, kind: type[T]) -> T:
    return msgspec.convert(value, kind, from_attributes=True)


def _to_form(value: Any) -> Any:
    """Convert a struct, or a list of structs, to its JSON form."""
    if isinstance(value, list):
        return list(map(_to_form, value))
    return _convert(value, json_form_of(type(value)))


def _from_form(form: Any) -> Any:
    """Convert a JSON form, or a list of them, back to the original struct."""
    if isinstance(form, list):
        return list(map(_from_form, form))
    return _convert(form, _originals[type(form)])


_message_forms: dict[type[Any], type[Any]] = {kind: json_form_of(kind) for kind in KINDS}
_entries_in = {
    kind: field.name
    for kind in KINDS
    for field in msgspec.structs.fields(kind)
    if field.type == tuple[Entry, ...]
}

_encode = msgspec.msgpack.Encoder().encode
_decode_any = msgspec.msgpack.Decoder().decode
_decode_requests = msgspec.msgpack.Decoder(list[Request]).decode
_decode_payload = {
    kind: msgspec.msgpack.Decoder(content).decode for kind, (_, content) in _ENTRY_PAYLOADS.items()
}
_UNDECODABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)

JSON_FORMS: Any = Union[tuple(_message_forms.values())]  # noqa: UP007
"""The union of the JSON forms of all messages."""


def to_json_form(message: Message) -> Any:
    """Convert a protocol message to its JSON form."""
    kind = type(message)
    form = _convert(message, _message_forms[kind])
    for field, enum_type in _enum_fields.get(kind, {}).items():
        setattr(form, field, enum_type(getattr(message, field)).name)
    for entry in getattr(form, _entries_in[kind]) if kind in _entries_in else ():
        _expand_entry(entry)
    if kind is messages.Submit:
        _expand_group(form.group)
    if getattr(message, "acknowledged", None) == messages.NOTHING_ACKNOWLEDGED:
        form.acknowledged = UNSET
    if getattr(message, "level_held_by", None) == ():
        form.level_held_by = UNSET
    return form


def from_json_form(form: Any) -> Message:
    """Convert a JSON form back to the protocol message.

    Raises:
        ValueError: the value is not a valid message.
    """
    kind = _originals[type(form)]
    for field, enum_type in _enum_fields.get(kind, {}).items():
        _parse_enum(form, field, enum_type)
    for entry in getattr(form, _entries_in[kind]) if kind in _entries_in else ():
        _collapse_entry(entry)
    if kind is messages.Submit:
        _collapse_group(form.group)
    found: Message = _convert(form, kind)
    return found


def _parse_enum(form: Any, field: str, enum_type: type[IntEnum]) -> None:
    value = getattr(form, field)
    if isinstance(value, str):
        setattr(form, field, int(enum_type[value]))


def _expand_entry(entry: Any) -> None:
    """Replace an entry's payload with its decoded content, if that is lossless."""
    kind = entry.kind
    payload = entry.payload
    if kind in tuple(EntryKind):
        entry.kind = EntryKind(kind).name
    if not payload:
        entry.payload = UNSET
    elif kind in _ENTRY_PAYLOADS and len(payload) <= SHOWN_BYTES:
        name, payload_type = _ENTRY_PAYLOADS[kind]
        try:
            content = _decode_payload[kind](payload)
        except _UNDECODABLE:
            return
        if _encode(content) == payload:
            shown = _to_form(content)
            if payload_type == list[Group]:
                for group in shown:
                    _expand_group(group)
            setattr(entry, name, shown)
            entry.payload = UNSET


def _collapse_entry(entry: Any) -> None:
    """Rebuild an entry's payload bytes from its decoded content."""
    _parse_enum(entry, "kind", EntryKind)
    if entry.payload is not UNSET:
        return
    entry.payload = b""
    if entry.kind in _ENTRY_PAYLOADS:
        name, payload_type = _ENTRY_PAYLOADS[entry.kind]
        shown = getattr(entry, name)
        if shown is not UNSET:
            if payload_type == list[Group]:
                for group in shown:
                    _collapse_group(group)
            entry.payload = _encode(_from_form(shown))


def _expand_group(group: Any) -> None:
    """Replace a group's body with its decoded changes, if they convert to JSON losslessly."""
    if len(group.body) > SHOWN_BYTES:
        return
    try:
        shown = [
            ShownRequest(batch=list(map(_decode_any, request)))
            if isinstance(request, list)
            else ShownRequest(change=_decode_any(request))
            for request in _decode_requests(group.body)
        ]
        decoded = msgspec.json.decode(msgspec.json.encode(shown), type=list[ShownRequest])
        if _encode_body(decoded) != group.body:
            return
    except (*_UNDECODABLE, TypeError, ValueError):
        return
    group.requests = shown
    group.body = UNSET


def _collapse_group(group: Any) -> None:
    """Rebuild a group's body bytes from its decoded changes."""
    if group.body is UNSET:
        group.body = b"" if group.requests is UNSET else _encode_body(group.requests)


def _encode_body(requests: list[ShownRequest]) -> bytes:
    return _encode(
        [
            _encode(request.change)
            if request.batch is UNSET
            else [_encode(change) for change in request.batch]
            for request in requests
        ]
    )
