"""Gives the omitted fields of a call the defaults of the version that received it.

For example, version 1 of a class declares ``Order.count = 1`` and logs a call with ``{"item":
"tea"}``. Version 2 declares ``count = 5``, but must still apply that call with a count of 1. The
version that received the call is the *writer*, and its defaults are called *old*. A default is
*exact* if its encoding restores the very same value, including its type.

Adding the old default to the data is not always enough: a record converts and validates a given
value, and a model marks it as set. So such a record is built here and then corrected. If it could
still differ from the writer's record, the call is refused.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from copy import deepcopy
from typing import Any, is_typeddict

import msgspec

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.codec.models import convert
from clusterconsensus.codec.records import force_setattr, has_hook, is_model, omits_defaults
from clusterconsensus.machine.defaults.inexact import are_same_options
from clusterconsensus.machine.defaults.recorded import (
    ABSENT,
    Default,
    Defaults,
    default_of,
    may_have_moved,
    rebuild_default,
)
from clusterconsensus.machine.defaults.sameness import (
    attribute_values,
    encode_value,
    inner_values,
    is_loosely_equal,
    is_strictly_equal,
)
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.machine.fields import Field
from clusterconsensus.machine.snapshots.array_layout import as_array
from clusterconsensus.machine.snapshots.evolution import Adapter, changed_default_error
from clusterconsensus.machine.snapshots.slots import Record, Slot
from clusterconsensus.machine.snapshots.writer import WriterSchema

_decode = msgspec.msgpack.Decoder().decode

Data = dict[Any, Any]
"""The plain data of a record."""


class CallAdapter(Adapter):
    """An adapter that builds the records of one call whose omitted fields had other defaults.

    Arguments:
        writer: The fields and defaults in the writer's signature of the method.
        written: The defaults that the writer recorded separately, because its signature does not
            describe them fully.
        own: All defaults of this version.
        attached: The records and keys to leave alone, because the call carries their values.
        usage: Notes the fields that the writer lacks.
    """

    def __init__(
        self,
        writer: WriterSchema,
        written: Defaults,
        own: Defaults,
        *annotations: Any,
        attached: Collection[tuple[str, str]],
        usage: DefaultUsage | None,
    ) -> None:
        """Prepare to give a logged call's records the defaults of the version that logged it.

        ``writer`` describes that version's signature. ``written`` has the defaults that it logged
        beside the signature, and ``own`` those of this version. ``attached`` names the fields, by
        record and key, that are left alone because the call carries their values.
        """
        super().__init__(writer, *annotations, usage=usage)
        self._logged_defaults = written
        self._own_defaults = own
        self._attached_fields = attached
        self._old_defaults: dict[tuple[type, str], Default | None] = {}
        """The cached results of ``_old_default``, by record type and field key."""
        self._finish_record: Callable[[Record, Data, dict[str, bytes]], object] = _build
        """Turns the data of a record whose defaults have changed into the value to pass on.
        Normally that is the record, built with its old defaults; ``is_unnoticed`` tests others."""
        self._are_conversions_equal = is_strictly_equal
        """Compares the arguments from the two test conversions of ``is_unnoticed``."""
        self.refusal: TypeError | None = None
        """An error that names a changed default, if the call relies on one. It is set even if the
        old value was restored, so that a later check can raise it."""

    def adapt_part(self, data: Any, slot: Slot) -> Any:
        """Adapt one value. Refuse a named tuple that omits a field whose default has changed."""
        for record in slot.named_tuples if isinstance(data, list) else ():
            for key in list(record.fields)[len(data) :]:
                if self._old_default(record, key):
                    raise changed_default_error(record.name, key)
        return super().adapt_part(data, slot)

    def item_for_omitted(self, record: Record, key: str) -> Data:
        """Add nothing for an omitted field, because ``adapt_record`` handles them all together."""
        return {}

    def adapt_record(self, data: Data, records: list[Record], slot: Slot) -> Any:
        """Return a record's data, with the defaults that its omitted fields had when it was logged.

        ``records`` are the record types that fit the data, of which the first is used. Where it is
        safe, an old default is simply added to the data. Otherwise the record would convert or
        validate it like a given value, so this builds the record, corrects it, and returns it.

        Raises:
            TypeError: an omitted field had another default, which cannot be reproduced.
        """
        data = super().adapt_record(data, records, slot)
        record = records[0]
        to_restore: dict[str, bytes] = {}
        for key in record.fields:
            old = None if key in data else self._old_default(record, key)
            if old is None:
                continue  # the field is given, or its default is unchanged
            # Keep an error ready even if the default can be restored. The call is refused if a
            # later check finds a validator that treats a built record differently from a dict.
            self.refusal = changed_default_error(record.name, key)
            if self._can_add_to_data(record, key, old):
                if old.data:  # empty for a ``TypedDict`` whose key had no default then either
                    data = data | {key: _decode(old.data)}
            elif old.is_exact:  # the logged encoding restores the very same value
                to_restore[key] = old.data
            else:  # the old default is unknown, or its encoding would not restore it
                raise self.refusal
        if not to_restore:
            return data
        try:
            # Build the record, and then set those fields as if they held their defaults.
            return self._finish_record(record, data, to_restore)
        except (TypeError, ValueError, msgspec.ValidationError) as error:
            raise changed_default_error(record.name, min(to_restore)) from error

    def _can_add_to_data(self, record: Record, key: str, old: Default) -> bool:
        """Return whether an omitted field's old default may be passed as if the caller gave it.

        That is normally wrong, because a record converts or validates a given value, but not a
        default. The exceptions are a Struct with ``omit_defaults``, and a ``TypedDict``.
        """
        # Such a Struct is encoded without the values that equal its defaults, so the caller may
        # really have given this one. The value must be known, and must have no settings that plain
        # data cannot carry (``options``), such as a deque's ``maxlen``.
        if omits_defaults(record.kind) and not old.options and old.data:
            return True
        # A ``TypedDict`` has no defaults, so the old one can only become an ordinary item. It must
        # not be the default of another record's field with the same key. ``is_exact`` rules that
        # out, and so does ``_logged_defaults``, which lists each default with its record's name.
        is_old_default_certain = old.is_exact or key in self._logged_defaults
        return is_typeddict(record.kind) and is_old_default_certain

    def is_unnoticed(self, bind: Callable[[], object]) -> bool:
        """Return whether a call's validators cannot notice that some records were built in advance.

        To restore an old default, this adapter builds a record itself. A validator then receives
        that record instead of a dict, and might act differently. To find out, convert the call once
        with built records and once with dicts, and compare the results. Two failures are equal.

        ``bind`` converts the call's arguments through this adapter. It uses this version's
        validators and defaults, because the code that logged the call is not available.

        This changes how the adapter builds records, so it must not adapt a real call afterwards.
        """
        result_with_records = None
        result_with_dicts = None
        self._finish_record = self._as_built_record
        with suppress(Exception):  # the call may be invalid with these defaults
            result_with_records = bind()
        self._finish_record = self._as_plain_dict
        with suppress(Exception):
            result_with_dicts = bind()
        return self._are_conversions_equal(result_with_records, result_with_dicts)

    def check_models(self, arguments: Data) -> None:
        """Raise ``TypeError`` if a pydantic model has got another default than the call meant.

        The call was logged by another version of the class, and must keep that version's defaults.
        This is a last check of the converted ``arguments``, because plain data does not always show
        which model a union chooses, or what a validator builds.
        """
        pending = list(arguments.values())
        seen = set()
        for value in pending:  # the list grows
            if type(value) in SIMPLE or id(value) in seen:
                continue
            seen.add(id(value))
            if not is_model(type(value)):
                pending += inner_values(value)
                continue
            record = Record(type(value), scope={})
            for key in record.fields:
                part = vars(value).get(key)
                if key in value.model_fields_set:  # it was given, but may contain further models
                    pending.append(part)
                    continue
                old_default = self._old_default(record, key)  # None if it has not changed
                if old_default and encode_value(part) != old_default.data:
                    raise changed_default_error(record.name, key)

    def _as_built_record(self, record: Record, data: Data, changed: dict[str, bytes]) -> object:
        """Build a record whose ``changed`` fields hold this version's defaults, as a trial.

        ``changed`` has the encoded old defaults by key. An old one stays if this version's cannot
        be restored exactly from its encoding.
        """
        own = {key: default_of(record.fields[key]) for key in changed}
        exact = {key: each.data for key, each in own.items() if each.is_exact}
        return _build(record, data, changed | exact)

    def _as_plain_dict(self, record: Record, data: Data, changed: dict[str, bytes]) -> Data:
        """Return a record as a dict, for a test of whether validators treat it like a built record.

        The dict and the built record must get the same defaults, or they would differ for that
        reason alone. Normally both get this version's, so the dict just omits the fields.
        ``changed`` has the encoded old defaults of those fields, by key.
        """
        for key, default in changed.items():
            if not default_of(record.fields[key]).is_exact:
                # The test builds its record from encoded defaults, and this version's would not
                # survive encoding. So that record gets the old default, and the dict must too.
                data = data | {key: _decode(default)}
                # Only the dict's value will be converted, so the test must let 1 equal 1.0.
                self._are_conversions_equal = is_loosely_equal
        return data

    def _old_default(self, record: Record, key: str) -> Default | None:
        """Return the default that a field had when the call was logged, if it has changed since.

        The result is None if there is nothing to restore, and an empty ``Default`` if the old value
        is unknown.
        """
        if (record.name, key) in self._attached_fields:
            return None  # the field's value was logged with the call
        # Without a description of the record, assume that the other version had the field.
        old_keys = self._writer.defaults_by_record.get(record.name)
        if old_keys is not None and key not in old_keys:
            return None  # the field was added later
        if (record.kind, key) not in self._old_defaults:
            # A default is logged separately if the signature cannot describe it fully.
            find = (
                self._old_default_from_logged
                if key in self._logged_defaults
                else self._old_default_from_signature
            )
            self._old_defaults[record.kind, key] = find(record, record.fields[key])
        return self._old_defaults[record.kind, key]

    def _old_default_from_logged(self, record: Record, field: Field) -> Default | None:
        """Return the default that a field had when the call was logged, if it has changed since.

        This is for a default that was logged beside the signature, with the name of its record. The
        result is None if it is unchanged, and an empty ``Default`` if the old one is ambiguous.

        Several record types may have a field with this key. If both versions have a record of this
        name, only its default is a candidate. Otherwise the record may have been renamed, so the
        defaults of all records that only one version has are candidates.
        """
        old_by_record = self._logged_defaults[field.key]
        own_by_record = self._own_defaults.get(field.key, [])
        own_record_names = {
            name for defaults in self._own_defaults.values() for name, _ in defaults
        }
        records_in_both = {name for name, _ in old_by_record if name in own_record_names}

        def candidates(defaults: list[tuple[str, Default]]) -> list[Default]:
            """Return the defaults that may be this record's. Each comes with a record's name."""
            if record.name in records_in_both:
                return [each for name, each in defaults if name == record.name]
            return [each for name, each in defaults if name not in records_in_both]

        old_candidates = candidates(old_by_record)
        if old_candidates == candidates(own_by_record):
            return None  # whichever of them belongs to this record, none has changed
        # ``ABSENT`` marks a key of a ``TypedDict``, which had no default to preserve.
        if all(each == ABSENT or self._equals_own_default(each, field) for each in old_candidates):
            return None
        may_be_moved = may_have_moved(
            record.name, field.key, self._writer.defaults_by_key, self._own_defaults
        )
        if may_be_moved and record.name not in records_in_both:
            # The order of the fields suggests that this one has moved here from another record, so
            # the candidates may be that record's. Fall back on the logged signature, which allows
            # a default to be restored only if it certainly belongs to this record.
            return self._old_default_from_signature(record, field)
        is_unambiguous = len(set(old_candidates)) == 1
        return old_candidates[0] if is_unambiguous else Default()

    def _equals_own_default(self, old: Default, field: Field) -> bool:
        """Return whether an old default equals this version's default of a field.

        Two things must agree: the encoded values, and their *options*. Options are what an encoding
        leaves out: the ``maxlen`` of a deque, and the factory of a defaultdict.
        """
        # A default with options comes from a factory. ``assume_constant`` makes ``default_of`` call
        # this version's factory, so that there is a value to compare.
        own = default_of(field, assume_constant=bool(old.options))
        has_same_value = old.data == own.data
        if old.options and not has_same_value:
            # A default with options cannot be restored, so a difference would refuse the call.
            # Check whether only the bytes differ, such as in the order of a dict's keys.
            has_same_value = self._are_equivalent_encodings(old.data, own.data, field)
        # The default may contain records. Each option is labelled with the key of the field that
        # holds it, or with "" outside any record. Ignore fields that were added or removed.
        common_keys = {"", *self._writer.defaults_by_key} & {"", *self._own_defaults}
        return are_same_options(old.options, own.options, common_keys) and has_same_value

    def _are_equivalent_encodings(self, old_data: bytes, own_data: bytes, field: Field) -> bool:
        """Return whether two versions' encodings of a field's default stand for the same value.

        Their bytes may differ for two harmless reasons: records in the default have gained or lost
        fields, or a dict's keys have another order, because they came from a set.
        """
        with suppress(Exception):  # validators may raise anything
            adapter = Adapter(self._writer, field.annotation)
            adapted = adapter.adapt(_decode(old_data), field.annotation)
            old_data = encode_value(convert(adapted, field.annotation))
        with suppress(msgspec.DecodeError):
            if _decode(old_data) == _decode(own_data):  # ignores the order of keys
                return True
        return old_data == own_data

    def _old_default_from_signature(self, record: Record, field: Field) -> Default | None:
        """Return a field's changed default, from the signature with which the call was logged.

        The result is None if the default is unchanged, and an empty ``Default`` if the old one is
        ambiguous. Its ``is_exact`` permits restoring it, which needs two things: the default
        certainly belongs to this record, and decoding gives the very same value.
        """
        writer = self._writer
        # These are the encoded values that the old default may have had.
        candidates = writer.changed_defaults(record, field)
        if not candidates:
            return None
        # A signature may list fields without their records. The default is then this record's if
        # just one record type has the key in each version, and the field has not moved.
        has_one_owner = (
            len(writer.defaults_by_key.get(field.key, ())) == 1
            and writer.record_count_change(field.key) == 0
        )
        may_be_moved = may_have_moved(
            record.name, field.key, writer.defaults_by_key, self._own_defaults
        )
        is_listed_by_record = record.name in writer.defaults_by_record
        is_of_this_record = (has_one_owner and not may_be_moved) or is_listed_by_record
        # Releases up to 0.9.0 logged only the signature, which does not say whether decoding
        # restores the very same value. Assume that it does, unless this version's default is known,
        # and would not be restored exactly.
        own_default = default_of(field)
        is_own_default_unknown = not own_default.data
        is_exact = is_of_this_record and (own_default.is_exact or is_own_default_unknown)
        return Default(candidates[0], is_exact) if len(candidates) == 1 else Default()


def _build(record: Record, data: Data, defaults: dict[str, bytes]) -> object:
    """Build a record from ``data`` as if its omitted fields had the encoded ``defaults``.

    The defaults are passed as given values, which the record may convert, such as 0 into 0.0. A
    real default is never converted, so the field is then overwritten with the exact one. This
    raises ``TypeError`` if the converted value is not even equal to it, or if a validator or
    ``__post_init__`` may already have read it.
    """
    given = deepcopy(data) | {key: _decode(each) for key, each in defaults.items()}
    built = convert(as_array(record, given) if record.is_array else given, record.full_type)
    for key, default in defaults.items():
        field = record.fields[key]
        if is_model(record.kind):
            as_received = attribute_values(built)[field.name]
            built.model_fields_set.discard(field.name)  # the caller has not set it
        else:
            as_received = convert(_decode(default), field.annotation)  # as ``__post_init__`` got it
        exact_default = rebuild_default(field, default)
        if not is_strictly_equal(as_received, exact_default):
            if as_received != exact_default or has_hook(record.kind):
                raise TypeError(f"{field.name} would not arrive unchanged")
            force_setattr(built, field.name, exact_default)
    return built
