"""Converts one value of a task to JSON and back, by its annotation."""

import json
import math
from functools import cached_property
from typing import Any

from clusterconsensus.codec.kinds import MAPPINGS, SEQUENCES, SIMPLE
from clusterconsensus.codec.lost_types import LostTypes
from clusterconsensus.codec.part_types import has_records, undeclared_keys
from clusterconsensus.codec.records import is_model, is_record, values_of
from clusterconsensus.jobs.running_job import logger
from clusterconsensus.jobs.tasks.records import MAX_JSON_BYTES, checked_json
from clusterconsensus.store.recipes.json_values import JsonValues, check_json_type


class Conversion:
    """The conversion of an argument.

    It refuses a date or the like in a part without a type, and warns once about any other change of
    a type. ``what`` names the value in messages, and ``kind`` is its annotation. With ``is_plain``,
    it refuses every value that the ``json`` module cannot encode.
    """

    def __init__(self, what: str, kind: Any, *, is_plain: bool = False) -> None:
        self.what = what
        check_json_type(kind, what)
        self._kind = kind
        self._values = JsonValues(kind, "a reader", keeps_unset=False)  # the record has those
        self._lost_types = LostTypes(kind)
        self._is_plain = is_plain
        self._has_warned = False

    def dump(self, value: object, limit: int = MAX_JSON_BYTES) -> Any:
        """Return a value as ``convert`` does, unless it exceeds ``limit`` bytes."""
        data = self.convert(value)
        checked_json(self.what, data, limit)
        return data

    def convert(self, value: object) -> Any:
        """Return a value in the types of JSON, after checking that it can be read back."""
        try:
            if self._is_plain:
                _check_plain(value)
            data = self._values.encode(value)
            if type(value) not in SIMPLE:
                self._check_types(value, data)
            return json.loads(data.decode())
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"failed to store {self.what}: {error}") from None

    def load(self, data: object) -> Any:
        """Return the value of what ``convert`` or ``dump`` has returned."""
        return self._values.decode(json.dumps(data).encode())

    @cached_property
    def has_records(self) -> bool:
        """Whether the annotation has a class with fields, at any depth."""
        return has_records(self._kind)

    def dropped_keys(self, data: object) -> list[object]:
        """Return the keys that ``load`` ignores, because their records have no such field."""
        return undeclared_keys([data], self._kind) if self.has_records else []

    def _check_types(self, value: object, data: bytes) -> None:
        """Refuse a value that would change, and warn the first time that only a type is lost."""
        arrived = self._values.decode(data)
        self._lost_types.check(value, arrived)
        lost = [each.__name__ for each in self._lost_types.find(value, arrived)]
        if lost and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%(what)s loses the type %(all)s, so its reader receives another value. To keep "
                "it, name it in the annotation, as in %(one)s, list[%(one)s] or "
                "dict[str, %(one)s]; for mixed values, use a dataclass or a TypedDict",
                {"what": self.what, "all": ", ".join(lost), "one": lost[0]},
            )


class ResultConversion(Conversion):
    """The conversion of a return value. The task's work is done, and nobody may need the value."""

    def __init__(self, what: str, kind: Any) -> None:
        super().__init__(what, kind)
        self._lossy = LossyConversion(what, kind)

    def dump_with_refusal(self, value: object) -> tuple[Any, str]:
        """Return a value as ``dump`` does, and the error for its readers if it has changed.

        Only an untyped part may change. A value that contradicts its annotation raises at once.
        """
        try:
            return self.dump(value), ""
        except (TypeError, ValueError) as error:
            if not self._lost_types.has_untyped_part:
                raise
            refusal = str(error)
        return self._lossy.dump(value), refusal


class LossyConversion(Conversion):
    """A conversion in which untyped parts become plain JSON, as in a task's progress."""

    def convert(self, value: object) -> Any:
        """Accept a value that JSON changes. For example, integer keys become text."""
        try:
            return super().convert(value)
        except (TypeError, ValueError) as error:
            try:
                return super().convert(_in_json_form(value))
            except RecursionError:
                raise error from None

    def _check_types(self, value: object, data: bytes) -> None:
        """Accept the loss of any type."""


def _refuse_unannotated(value: object) -> None:
    raise TypeError(f"it has a {type(value).__name__}, so annotate the parameter with its type")


_check_plain = json.JSONEncoder(default=_refuse_unannotated).encode
"""Raises ``TypeError`` if a value has a part that the ``json`` module cannot encode."""


def _in_json_form(value: object) -> object:
    """Return a value whose keys are text, and which has None for NaN and infinity."""
    kind = type(value)
    if is_record(kind) and not is_model(kind):
        value = values_of(value)
    if isinstance(value, MAPPINGS):
        return {_key_text(key): _in_json_form(part) for key, part in value.items()}
    if isinstance(value, SEQUENCES):
        return [_in_json_form(part) for part in value]
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else None
    return value


def _key_text(key: object) -> object:
    """Return a dict key that is None or a number as its JSON text, and any other key unchanged."""
    return json.dumps(key) if key is None or isinstance(key, int | float) else key
