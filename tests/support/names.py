"""Seeded names that look like parts of the store's key layout, and like each other."""

import random
from urllib.parse import quote

from tests.support.searches import how_many

SEEDS = range(how_many(2, 12, "NAME_SEEDS"))

SEPARATORS = ("/", "//", ":", ".", "0", "-", "%", "%2F", "%3A", "\\", "\n", "\0", " ", "~")
"""``.`` and ``0`` sort directly before and after the slash."""

LAYOUT_WORDS = (
    *("entries", "claims", "tries", "due", "dead", "ready", "barrier", "queue", "map", "lock"),
    *("schedule", ".caches", ".schedules", "results", "unfinished", "ticks", "django-tasks"),
)
PARTS = ("", "a", "A", "é", "e\u0301", "😀", "\U0010ffff", "100", f"{1:016x}", *LAYOUT_WORDS)


def names(seed, more=10):
    """Return distinct names in random order. Many are prefixes, suffixes or escapes of others."""
    rng = random.Random(seed)
    root, leaf = rng.choice(("a", "é", "queue")), rng.choice(("b", "😀", "due"))
    nested = f"{root}/{leaf}"
    found = ["", "/", root, leaf, root.upper(), root + leaf, f"/{root}", f"{root}/", f"{root}0"]
    found += [nested, f"{nested}/{leaf}", f"{root}//{leaf}", f"{root}:{leaf}", f"{root}\n{leaf}"]
    found += [quote(nested, safe=""), f"{root}%2F{leaf}", f"{root}%3A{leaf}", f"{root}."]
    found = list(dict.fromkeys(found))
    wanted = len(found) + more
    while len(found) < wanted:
        name = rng.choice(found) + rng.choice(SEPARATORS) + rng.choice(PARTS)
        found += [name] * (name not in found)
    rng.shuffle(found)
    return found


def byte_names(seed, more=10):
    """Return ``names`` as bytes, and some that are not UTF-8."""
    found = [name.encode() for name in names(seed, more)]
    return [*found, b"\xff", b"\xff/\xff", min(found[:3], key=len) + b"\xfe\xff"]
