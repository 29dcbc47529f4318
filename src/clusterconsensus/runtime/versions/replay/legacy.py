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
    files: Files,
    directory: str,
    own_table: Table,
    applied_seq: Callable[[], int],
    *,
    is_latest: bool,
) -> DefaultHistory | None:
    """Read the file in which release 0.11.0 recorded earlier defaults; None if there is none.

    Only the history of the records in ``own_table``, the running class's table of defaults, is
    kept. A corrupt file gives an empty history that carries the text of the error. The function
    blocks.

    Arguments:
        applied_seq: Returns the sequence that the member has applied.
        is_latest: Whether no later release has recorded its defaults in the directory.
    """
    if DEFAULTS not in files.list_directory(directory):
        return None
    path = f"{directory}/{DEFAULTS}"
    saved = records.read(files, path, dict[str, dict[str, FieldHistory]])
    # ``counterpart`` finds the saved fields of a record even if the record was renamed.
    fields = {
        (name, key): history
        for name in own_table
        for key, history in counterpart(saved or {}, own_table, name).items()
    }
    error_text = f"{path} is corrupt (delete it to use today's defaults)" if saved is None else ""
    return DefaultHistory(fields, applied_seq, is_latest, error_text)


def changed_defaults(
    name: str, method: Method, previous: Description
) -> Iterator[tuple[Owner, str]]:
    """Yield the owner and key of each default of the method ``name`` that has changed.

    ``previous`` is the description of the previous class that a release up to 0.11.0 has recorded.
    The defaults are those of the method's parameters, and of the fields of the records that it
    takes.
    """
    # A new method is compared with itself, and so shows no change.
    old_signature = previous.methods.get(name, method.signature)
    old_defaults = previous.defaults.get(name, {})
    # First compare the defaults of the parameters.
    for key, parameter in method.optional_parameters.items():
        old_default = old_signature.defaults.get(key)  # None if the parameter had none
        is_changed = old_default not in (None, method.signature.defaults.get(key))
        # A default that holds records may differ merely because they have gained a field.
        if is_changed and not fields_in(parameter.annotation):
            yield method.function, key
    # Then compare those of the record fields. For each, there are two sources of the old default:
    # one that names its record, and the signature, which does not.
    for record in record_types_in(*method.annotations.values()):
        for field in record_fields(record) or ():
            old_defaults_of_field = [
                default
                for owner, default in old_defaults.get(field.key, ())
                if owner == record.__name__
            ]
            # A signature lists the encoded defaults of all fields with this key, in any record.
            in_old_signature = old_signature.fields.get(field.key)
            in_new_signature = method.signature.fields.get(field.key)
            match old_defaults_of_field, in_old_signature, in_new_signature:
                # The previous class has recorded the exact default under this record's name.
                case [old], _, _ if old.is_exact and old.data and old != default_of(field):
                    yield record, field.key
                # Otherwise the signatures decide, if each has just one default for this key.
                case _, [before], [now] if before and now and before != now:
                    yield record, field.key
