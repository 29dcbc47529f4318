"""Gives a call the defaults of its ``Attachment``, where this version would compute others.

The attachment is logged beside the call. It holds the values that omitted fields and parameters had
on the member that received the call, which may have run another version of the class.

The call is converted as usual, and a value that differs is then replaced. If a hook or validator
may have read that value, the call is converted again with the logged value as a given one. It is
refused if the hook would notice the difference.

To *convert* a call is to build its typed arguments from that data. Two values *resemble* each other
if they are equal as plain data, apart from added and removed fields.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

import msgspec

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.codec.nesting import is_flat
from clusterconsensus.codec.records import force_setattr, is_model, runs_own_code
from clusterconsensus.machine.defaults.attachments import Attachment, Path, steps_into, value_of
from clusterconsensus.machine.defaults.logged import logged_defaults_of
from clusterconsensus.machine.defaults.sameness import is_strictly_equal
from clusterconsensus.machine.defaults.saved_values import SavedValue, Saver, save
from clusterconsensus.machine.fields import Field, record_fields
from clusterconsensus.machine.methods.method import Arguments, CallerVersion, Method
from clusterconsensus.machine.snapshots.evolution import changed_default_error


class _LoggedField(msgspec.Struct, frozen=True):
    """The logged value of one field of one record."""

    record: str
    """The name of the record's class."""
    key: str
    path: Path
    """The position of the record: ``(0, "items", 2)`` stands for ``args[0].items[2]``."""
    saved: SavedValue
    is_in_data: bool
    """Whether the path also leads through the plain data. A hook may build or reorder records."""


class _Converted:
    """The result of one conversion of a call, with its records by path."""

    def __init__(self, bound: Arguments, values: Mapping[int | str, object]) -> None:
        """Find all records in the converted arguments ``values``, and note each under its path."""
        self.bound = bound
        """The arguments with which to call the method."""
        self.values = values
        """The converted arguments that the caller passed, by index or name."""
        self.records: dict[Path, Any] = {}
        """All records in those arguments, including nested ones."""
        # Walk depth first and from left to right, as the member that logged the call did. A record
        # that occurs twice then gets the same path as in the log.
        pending: list[tuple[Path, object]] = [((step,), value) for step, value in values.items()]
        seen = set()
        pending.reverse()
        while pending:
            path, value = pending.pop()
            if is_flat(value) or id(value) in seen:
                continue
            seen.add(id(value))
            if record_fields(type(value)):
                self.records[path] = value
            for step, part in reversed(list(steps_into(value))):
                if type(part) not in SIMPLE:
                    pending.append(((*path, step), part))

    def field(self, logged: _LoggedField) -> Field | None:
        """Return the field of a logged value, or None if this version lacks it."""
        for field in record_fields(type(self.records.get(logged.path))) or ():
            if field.key == logged.key:
                return field
        return None

    def value(self, logged: _LoggedField, field: Field) -> object:
        """Return the value that the field has now."""
        return value_of(self.records[logged.path], field.name)

    def has_hook_for(self, logged: _LoggedField) -> bool:
        """Return whether code of a field's record, or of one around it, may have read the field."""
        paths = (logged.path[:length] for length in range(len(logged.path) + 1))
        kinds: list[type] = [type(self.records[path]) for path in paths if path in self.records]
        return any(map(runs_own_code, kinds))


Changes = list[tuple[_LoggedField, Field]]
"""Logged values that differ from this version's defaults, each with this version's field."""


class AttachedCall:
    """A call with an attachment.

    Arguments:
        caller: The version that received the call, if it has another signature.
    """

    def __init__(
        self,
        method: Method,
        caller: CallerVersion | None,
        machine: object,
        args: Sequence[object],
        named: Mapping[str, object],
        attachment: Attachment,
    ) -> None:
        """Prepare to bind a logged call whose ``attachment`` holds the defaults that it omits.

        ``args`` and ``named`` are the decoded arguments, not yet converted to their types.
        ``caller`` describes the method as it was on the member that logged the call. It is None if
        the method had the same signature there as here.
        """
        self._method = method
        self._caller = caller
        self._machine = machine
        self._args = args
        self._named = named
        self._logged_parameters = attachment.parameters
        """The logged values of the omitted parameters, by name."""
        self._logged_fields = [
            _LoggedField(omitted.record, key, path, saved, omitted.is_in_data)
            for omitted in attachment.fields
            for path in omitted.paths
            for key, saved in omitted.values.items()
        ]
        """The logged values of the omitted fields, one item for each field of each record."""
        self._adapt = None if caller is None else partial(method.adapt_default, caller)
        """Gives the records in a logged value this version's fields; None if that is not needed."""
        self._saver = Saver()
        self._resaved_defaults: dict[tuple[int, SavedValue], SavedValue | None] = {}
        """A cache of logged values as this version would save them, by ``id(field)`` and value."""

    def bind(self) -> Arguments:
        """Return the call's typed arguments, with the logged values for all that the call omits.

        A logged value may no longer fit its type. This version's default is then used instead,
        provided that the two are equal as plain data, apart from added and removed fields.

        Raises:
            Exception: the call would fail or change its meaning.
        """
        bound = self._bind_fields()
        if not self._logged_parameters:
            return bound
        current = self._method.by_name(bound)
        for name, saved in self._logged_parameters.items():
            field = self._method.optional_parameters.get(name)
            # Skip a parameter that is no longer optional, or whose default is unchanged.
            if field is None or self._equals_own_default(saved, field, current.arguments[name]):
                continue
            try:
                current.arguments[name] = saved.load(field.annotation, self._adapt)
            except MemoryError:  # a local failure, which is no evidence about the class
                raise
            except Exception as error:
                if not saved.resembles(current.arguments[name]):  # equal as plain data
                    raise TypeError(f"the default of {name!r} has changed") from error
        return current.args, current.kwargs

    def _bind_fields(self) -> Arguments:
        """Convert the arguments, and give the omitted fields of records their logged values.

        If those cannot be restored, this version's defaults are accepted if they all resemble the
        logged ones: they are equal as plain data, apart from added and removed fields. Otherwise
        this raises.
        """
        try:
            converted = self._convert()
        except (TypeError, ValueError, msgspec.ValidationError) as refusal:
            return self._bind_after_failure(refusal)
        changes = self._find_changes(converted)
        if not changes:
            return converted.bound
        all_resemble_logged = all(
            logged.saved.resembles(converted.value(logged, field)) for logged, field in changes
        )
        try:
            return self._restore(converted, changes)
        except MemoryError:  # a local failure, which is no evidence about the class
            raise
        except Exception as error:  # validators may raise anything
            if all_resemble_logged:
                return self._convert().bound  # ``_restore`` may have modified ``converted``
            logged, _ = changes[0]
            raise changed_default_error(logged.record, logged.key) from error

    def _bind_after_failure(self, refusal: Exception) -> Arguments:
        """Bind a call whose usual conversion has failed with ``refusal``, or raise that error.

        Another version of the class may have logged the call, together with the values of the
        fields that it omits. Those values can help if a field's default has changed since, or was
        removed. Each case gets one attempt, whose exceptions are ignored.
        """
        # First attempt: a default has changed. The conversion refuses that unless the field is
        # listed as ``attached`` in ``_caller``, which describes the version that logged the call.
        # So list the logged fields there, convert again, and then set their logged values.
        if self._caller is not None:
            exempt_fields = frozenset((logged.record, logged.key) for logged in self._logged_fields)
            self._caller = msgspec.structs.replace(self._caller, attached=exempt_fields)
        with _IgnoreFailure():
            converted = self._convert()
            return self._restore(converted, self._find_changes(converted))
        # Second attempt: a field has become required. Insert the logged values into the call's
        # data. That is safe only if no validator or ``__post_init__`` can read them.
        with _IgnoreFailure():
            still_declared = [
                each for each in self._logged_fields if each.key in self._method.signature.fields
            ]
            converted = self._convert(given=still_declared)
            is_unnoticed = not any(converted.has_hook_for(logged) for logged in still_declared)
            if is_unnoticed:
                self._set_logged_values(converted, self._find_changes(converted))
                return converted.bound
        raise refusal

    def _restore(self, converted: _Converted, changes: Changes) -> Arguments:
        """Return the call's arguments, with the logged values in place of this version's defaults.

        ``changes`` has the omitted fields in which the two differ. Overwriting them suffices unless
        a hook has already used this version's default, say to compute a total from a fee.

        Raises:
            Exception: the values cannot be restored. Validators may raise anything.
        """
        self._set_logged_values(converted, changes)
        if not any(converted.has_hook_for(logged) for logged, _ in changes):
            return converted.bound
        # Convert again with the logged values passed explicitly, so that the hooks see them. The
        # original call omitted them, so passing them must have no effect of its own. That holds if
        # overwriting gave the same records, or if the hooks treat passed values like defaults.
        with_values_passed = self._convert_with(changes)
        is_same_result = is_strictly_equal(with_values_passed.values, converted.values)
        if is_same_result or self._hooks_treat_given_like_default(changes):
            return with_values_passed.bound
        raise TypeError("a hook treats a given value unlike a default")

    def _hooks_treat_given_like_default(self, changes: Changes) -> bool:
        """Return whether it makes no difference to the records if a default is passed explicitly.

        ``changes`` has the omitted fields whose defaults have changed since the call was logged.
        Their logged values can be passed only if no hook (a validator or ``__post_init__``) can
        tell a passed value from a default. As a test, the call is converted twice: once with those
        fields omitted, and once with this version's own defaults passed for them.
        """
        with_fields_omitted = self._convert()
        own_defaults: Changes = []
        for logged, field in changes:
            saved = save(with_fields_omitted.value(logged, field), field.annotation)
            if saved is None:
                return False  # the default cannot be passed as data, so the test is impossible
            own_defaults.append((msgspec.structs.replace(logged, saved=saved), field))
        with_defaults_passed = self._convert_with(own_defaults)
        return is_strictly_equal(with_defaults_passed.values, with_fields_omitted.values)

    def _convert_with(self, changes: Changes) -> _Converted:
        """Convert the call with the values of ``changes`` as given ones, so that hooks see them.

        The conversion may alter a given value, so each is set again afterwards.
        """
        converted = self._convert(given=[logged for logged, _ in changes])
        self._set_logged_values(converted, changes)
        return converted

    def _convert(self, given: Collection[_LoggedField] = ()) -> _Converted:
        """Convert the call's plain arguments to their annotated types.

        ``given`` are logged values of omitted fields, which are first inserted into the data.
        Pydantic models still report those fields as unset, because the caller omitted them.
        """
        method = self._method
        args = self._args
        named = self._named
        if given or logged_defaults_of(method).has_hooks:
            # Hooks and the loop below may modify the data, which later conversions need intact.
            args, named = deepcopy((args, named))
        for logged in given:
            value = msgspec.msgpack.decode(logged.saved.data)
            _record_data_for(logged, args, named)[logged.key] = value
        if self._caller is None:  # the call was logged with this version's signature
            bound = method.bind(self._machine, args, named)
        else:
            bound = method.bind_as(self._caller, self._machine, args, named)
        converted = _Converted(bound, method.given_values(args, named, bound))
        for logged in given:
            if is_model(type(converted.records.get(logged.path))):
                converted.records[logged.path].model_fields_set.discard(logged.key)
        return converted

    def _find_changes(self, converted: _Converted) -> Changes:
        """Return the omitted fields whose defaults have changed since the call was logged.

        ``converted`` holds the call's records, built with this version's defaults. Each result
        pairs a logged value with this version's description of its field.
        """
        changes = []
        for logged in self._logged_fields:
            field = converted.field(logged)
            if not field:
                continue  # this version no longer has the field
            own_value = converted.value(logged, field)
            if not self._equals_own_default(logged.saved, field, own_value):
                changes.append((logged, field))
        return changes

    def _equals_own_default(self, saved: SavedValue, field: Field, value: object) -> bool:
        """Return whether a logged default equals the ``value`` that this version has computed.

        They are compared in their saved forms. Records in another version's default may have other
        fields, so that default is first loaded and saved again by this version, if possible.
        """
        own = self._saver.save(field, value)
        # Compare directly if ``value`` cannot be saved, or if the call was logged with this
        # version's signature, so that there are no fields to adapt.
        if own is None or self._adapt is None:
            return own == saved
        key = (id(field), saved)
        if key not in self._resaved_defaults:
            self._resaved_defaults[key] = saved  # stays if the conversion below fails
            with suppress(Exception):  # validators may raise anything
                loaded = saved.load(field.annotation, self._adapt)
                self._resaved_defaults[key] = save(loaded, field.annotation)
        return own == self._resaved_defaults[key]

    def _set_logged_values(self, converted: _Converted, changes: Changes) -> None:
        """Set the logged values on the converted records, even on frozen ones."""
        for logged, field in changes:
            value = logged.saved.load(field.annotation, self._adapt)
            force_setattr(converted.records[logged.path], field.name, value)


class _IgnoreFailure:
    """A block that ignores a failed conversion. Validators may raise any exception.

    A ``MemoryError`` passes: it is a local failure, and no evidence about the call or the class.
    """

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, Exception) and not isinstance(error, MemoryError)


def _record_data_for(
    logged: _LoggedField, args: Sequence[object], named: Mapping[str, object]
) -> dict[str, object]:
    """Return the dict in a call's plain arguments to which a logged field value can be added.

    Raise ``LookupError`` or ``TypeError`` if the value's path leads to no such dict, for example
    because a validator has built the record.
    """
    # A path starts with the index of a positional argument, or the name of a named one.
    data: Any = args if isinstance(logged.path[0], int) else named
    for step in logged.path:
        # Pydantic's ``RootModel`` has a field ``root``, for which its plain data has no level.
        is_root_model = step == "root" and step not in data
        if not is_root_model:
            data = data[step]
    # ``is_in_data`` is False if a validator had built or moved the record when it was logged.
    if not logged.is_in_data or not isinstance(data, dict):
        raise TypeError(f"the data of {logged.record} cannot take the field {logged.key!r}")
    return data
