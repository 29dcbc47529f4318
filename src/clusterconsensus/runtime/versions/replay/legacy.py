"""The evidence about defaults in a directory of release 0.11.0 or earlier."""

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
    """Yield the defaults of the method ``name`` that differ from those in the previous class.

    Each item is the method's function with a parameter's name, or the record type of an argument
    with a field's key. ``previous`` describes that class as a release up to 0.11.0 recorded it.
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
    # Then compare the defaults of the record fields. The signature describes only some of them.
    # ``old_defaults`` has the others, each with the name of its record type.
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
                # The old default is known (``data``), and its encoding lost nothing (``is_exact``).
                case [old], _, _ if old.is_exact and old.data and old != default_of(field):
                    yield record, field.key
                # Signatures do not name the record, so each must list just one default for the key.
                case _, [before], [now] if before and now and before != now:
                    yield record, field.key
