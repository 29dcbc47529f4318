"""Escaping of untrusted text for logs, error messages and terminals.

Peers control names, addresses and reasons. A newline in them could forge a log line, an escape
character could control a terminal, and a bidirectional override could hide text. Non-printable
characters are therefore replaced by Python escapes, and long text is truncated.
"""

MAX_CHARACTERS = 500
LONGEST_ERROR = 10_000
"""Length limit for the library's own error messages, which may contain several long paths."""


def printable(text: object, limit: int = MAX_CHARACTERS) -> str:
    """Return ``str(text)``, truncated to ``limit`` and with control characters escaped."""
    full = str(text)
    shown = full[:limit]
    if not shown.isprintable():
        shown = "".join(
            letter if letter.isprintable() else letter.encode("unicode_escape").decode()
            for letter in shown
        )
    return shown if len(full) <= limit else f"{shown}... ({len(full)} characters)"
