"""Tells the core how this member's class relates to the layouts in the state (E17)."""

from functools import lru_cache

from clusterconsensus.consensus.events import FitChanged
from clusterconsensus.consensus.types import Fit
from clusterconsensus.runtime.host import Host
from clusterconsensus.util.checksum import crc32


def report_fit(host: Host) -> None:
    """Update the core after the state has changed. Only a state of cells has layouts."""
    if (cells := host.parts.applier.cells) is None:
        return
    replica = cells.engine.replica
    lacks_data = bool(cells.engine.gap)
    is_superseded = lacks_data and not replica.binding.is_latest
    retired = _checksum(*replica.description.layout.retired)
    fit = Fit(lacks_data, is_superseded, retired, host.parts.call_thread.is_in_vain)
    if fit != host.parts.replica.local.fit:
        host.update_core(FitChanged(fit))


@lru_cache(maxsize=16)
def _checksum(*names: str) -> int:
    return max(1, crc32(" ".join(sorted(names)).encode())) if names else 0
