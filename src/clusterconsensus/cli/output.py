"""Machine-readable output."""

from collections.abc import Callable, Collection

import msgspec


def print_json(**fields: object) -> None:
    """Print one JSON object on a line of its own."""
    print(msgspec.json.encode(fields).decode(), flush=True)


def key_texts(keys: Collection[object], as_text: Callable[[object], str]) -> list[str]:
    """Return the keys of a JSON object. If two would be equal, as 7 and "7", all get their repr."""
    texts = list(map(as_text, keys))
    return texts if len(set(texts)) == len(texts) else list(map(repr, keys))
