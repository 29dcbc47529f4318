"""Silent corruption of journal data that was already durable."""

from random import Random

from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.content import SECTOR_BYTES
from clusterconsensus.storage.records import HEADER_BYTES


def damage(machine: Machine, rng: Random, *, bits: bool = False) -> str:
    """Corrupt journal data that precedes the last write; with ``bits``, flip only one bit.

    Return a description, or "" if there is no such data.
    """
    disk, incarnation = machine.disk, machine.life
    if incarnation is None:
        return ""
    places: list[tuple[str, int]] = []
    for path in disk.paths():
        if path.endswith(".log") and "/journal-" in path:
            end = len(bytes(disk.content(path).durable).rstrip(b"\0"))
            if path == incarnation.durable_log.path:
                end = min(end, incarnation.durable_log.last_write)
            if end > HEADER_BYTES:
                places.append((path, end))
    if not places:
        return ""
    path, end = places[rng.randrange(len(places))]
    offset = HEADER_BYTES + rng.randrange(end - HEADER_BYTES)
    length = min(SECTOR_BYTES, end - offset)
    how = "a bit flips" if bits else rng.choice(("a bit flips", "zeros", "a misdirected block"))
    if how == "a bit flips":
        disk.flip(path, offset, rng.randrange(8))
    elif how == "zeros":
        disk.overwrite(path, offset, bytes(length))
    else:
        other = HEADER_BYTES + rng.randrange(end - HEADER_BYTES)
        disk.overwrite(path, offset, bytes(disk.content(path).durable[other : other + length]))
    machine.note_damage(path)
    return f"{how} at {path}:{offset}"


def damage_last_write(machine: Machine, rng: Random) -> bool:
    """Flip a bit in the last durable write. Return False if there is none."""
    incarnation, disk = machine.life, machine.disk
    if incarnation is None or incarnation.durable_log.path not in disk.paths():
        return False
    begins, data = (
        incarnation.durable_log.last_write,
        disk.content(incarnation.durable_log.path).durable,
    )
    ends = len(bytes(data).rstrip(b"\0"))
    if ends <= begins:
        return False
    machine.note_damage(incarnation.durable_log.path)
    return disk.flip(incarnation.durable_log.path, begins + rng.randrange(ends - begins), 0)
