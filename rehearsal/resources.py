"""The memory, disk space and descriptors of the hosts over time, as the kernel reports them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from statistics import median_low

MIB = 1024 * 1024
TOLERANCES = {"memory, MiB": (median_low, 8), "disk, MiB": (max, 20), "descriptors": (max, 8)}
"""A statistic, and by how much it may grow from the middle third of a run to the last. The disk's
tolerance is a journal file for each cluster."""

Sample = dict[str, int]


def sample(processes: list[int], data: Path) -> Sample:
    """Measure the processes and the data directory of one host."""
    memory = disk = descriptors = 0
    for pid in processes:
        with contextlib.suppress(OSError):  # it has exited
            pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            memory += pages * os.sysconf("SC_PAGE_SIZE")
            descriptors += len(os.listdir(f"/proc/{pid}/fd"))
    for path in data.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            disk += 512 * path.stat().st_blocks
    return dict(zip(TOLERANCES, (memory // MIB, disk // MIB, descriptors), strict=True))


def peak(samples: Sequence[Sample], resource: str) -> int:
    """Return the highest use of a resource."""
    return max(each[resource] for each in samples)


def growth(samples: Sequence[Sample]) -> list[str]:
    """Return the resources of a host that have not levelled off."""
    third, found = len(samples) // 3, []
    for resource, (statistic, tolerance) in TOLERANCES.items():
        values = [each[resource] for each in samples]
        earlier, last = statistic(values[third:-third]), statistic(values[-third:])
        if last > earlier + tolerance:
            found.append(f"{resource} still grew from {earlier} to {last}")
    return found


def table(hosts: dict[str, list[Sample]], minutes: float, rows: int = 10) -> str:
    """Return a Markdown table with each host's peaks in equal periods."""
    names = " / ".join(hosts)
    lines = [f"| until minute | {' | '.join(f'{each} ({names})' for each in TOLERANCES)} |"]
    lines.append("|---" * (1 + len(TOLERANCES)) + "|")
    for row in range(rows):
        parts = [
            one[row * len(one) // rows : (row + 1) * len(one) // rows] for one in hosts.values()
        ]
        cells = (" / ".join(str(peak(part, each)) for part in parts) for each in TOLERANCES)
        lines.append(f"| {minutes * (row + 1) / rows:g} | {' | '.join(cells)} |")
    return "\n".join(lines)
