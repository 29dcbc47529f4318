"""The evidence about defaults in a directory of release 0.11.0 or earlier."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from clusterconsensus.machine.defaults.recorded import default_of
from clusterconsensus.machine.defaults.tables import Owner, Table, counterpart
from clusterconsensus.machine.fields import fields_in, record_fields, record_types_in
from clusterconsensus.machine.legacy.default_history import DefaultHistory, FieldHistory
from clusterconsensus.machine.methods.guard import Description
from clusterconsensus.machine.methods.method import Method
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.identity import DEFAULTS


def read_history(
    files: Files, directory: str, own: Table, applied_seq: Callable[[], int], *, is_latest: bool
) -> DefaultHistory | None:
    """Read the file in which release 0.11.0 recorded earlier defaults; None if there is none.

    Only the records in ``own``, the running class's table, are kept. A corrupt file gives an empty
    history that carries the text of the error. Blocks.
    """
    if DEFAULTS not in files.list_directory(directory):
        return None
    path = f"{directory}/{DEFAULTS}"
    saved = records.read(files, path, dict[str, dict[str, FieldHistory]])
    fields = {
        (name, key): history
        for name in own
        for key, history in counterpart(saved or {}, own, name).items()
    }
    loss = f"{path} is corrupt (delete it to use today's defaults)" if saved is None else ""
    return DefaultHistory(fields, applied_seq, is_latest, loss)


def changed_defaults(name: str, method: Method, other: Description) -> Iterator[tuple[Owner, str]]:
    """Yield the owner and key of each of a method's defaults that has changed since ``other``.

    ``other`` describes the previous class. The defaults are those of the method's parameters, and
    of the records that it takes.
    """
    written, recorded = other.methods.get(name, method.signature), other.defaults.get(name, {})
    for key, parameter in method.optional_parameters.items():
        is_changed = written.defaults.get(key) not in (None, method.signature.defaults.get(key))
        if is_changed and not fields_in(parameter.annotation):  # records may have gained a field
            yield method.function, key
    for kind in record_types_in(*method.annotations.values()):
        for field in record_fields(kind) or ():
            named = [each for owner, each in recorded.get(field.key, ()) if owner == kind.__name__]
            match named, written.fields.get(field.key), method.signature.fields.get(field.key):
                # The previous class has recorded the exact default under this record's name.
                case [old], _, _ if old.is_exact and old.data and old != default_of(field):
                    yield kind, field.key
                # Otherwise the signatures decide, if each has just one default for this key.
                case _, [before], [now] if before and now and before != now:
                    yield kind, field.key
