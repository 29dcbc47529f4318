"""The limits of a store's history, from the options of a member."""

import math
from collections.abc import Mapping
from typing import Any

from clusterconsensus.store.member.housekeeping import HistoryRetention


def retention_of(options: Mapping[str, Any]) -> HistoryRetention:
    """Return the history's limits. One that was not given keeps its default.

    With ``no_auto_compaction``, a limit that was not given is disabled instead.
    """
    given = {
        "revisions": options.get("history_revisions"),
        "seconds": options.get("history_age"),
        "bytes": options.get("history_size"),
    }
    # None disables a limit, and ``unlimited`` was parsed as infinity.
    limits: dict[str, Any] = {
        name: None if limit == math.inf else limit
        for name, limit in given.items()
        if limit is not None or options.get("no_auto_compaction")
    }
    return HistoryRetention(**limits)
