"""Machine-readable output."""

from __future__ import annotations

import msgspec


def print_json(**fields: object) -> None:
    """Print one JSON object on a line of its own."""
    print(msgspec.json.encode(fields).decode(), flush=True)
