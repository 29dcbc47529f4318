"""The memory, disk space and descriptors of the hosts over time, as the kernel reports them."""

import bisect
import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from statistics import median_low

MIB = 1024 * 1024
BLOCK_BYTES = 4096


def sustained_peak(values: Sequence[int]) -> int:
    """Return the highest level that lasted for a fifth of the values.

    That is two minutes in a third of a 30-minute run. The HTTP connections that a burst of requests
    opens are closed sooner, after 75 s without use.
    """
    length = max(1, len(values) // 5)
    return max(min(values[at : at + length]) for at in range(len(values) - length + 1))


TOLERANCES = {
    "memory, MiB": (median_low, 8),
    "disk, MiB": (max, 20),
    "descriptors": (sustained_peak, 8),
}
"""A statistic, and by how much it may grow from the middle third of a run to the last. The disk's
tolerance is a journal file for each cluster."""

Sample = dict[str, int]


def sample(processes: list[int], data: Path) -> Sample:
    """Measure the processes and the data directory of one host."""
    memory = descriptors = 0
    for pid in processes:
        with contextlib.suppress(OSError):  # it has exited
            pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            memory += pages * os.sysconf("SC_PAGE_SIZE")
            descriptors += len(os.listdir(f"/proc/{pid}/fd"))
    return dict(zip(TOLERANCES, (memory // MIB, disk_bytes(data) // MIB, descriptors), strict=True))


def disk_bytes(data: Path) -> int:
    """Return the size of all files, without the unwritten space of each journal's last two.

    A member preallocates 4 or 16 MiB for each, depending on the size of its latest writes. That
    space therefore varies by more than the tolerance, although it is bounded.
    """
    total = 0
    for directory, _, names in os.walk(data):
        preallocated = sorted(name for name in names if name.startswith("journal-"))[-2:]
        for name in names:
            path = Path(directory, name)
            with contextlib.suppress(FileNotFoundError):
                total += (
                    _written_bytes(path) if name in preallocated else 512 * path.stat().st_blocks
                )
    return total


def _written_bytes(path: Path) -> int:
    """Return where the zeros at the end of a file begin."""
    with path.open("rb") as file:

        def is_blank(offset: int) -> bool:
            return not any(os.pread(file.fileno(), BLOCK_BYTES, offset))

        offsets = range(0, os.fstat(file.fileno()).st_size, BLOCK_BYTES)
        return BLOCK_BYTES * bisect.bisect_left(offsets, True, key=is_blank)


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
