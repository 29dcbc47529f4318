"""Disk faults: latency, I/O errors, corruption, and power failures during snapshots."""

import errno
from random import Random

from clusterconsensus.simulation.faults.base import FaultContext, NoTargetError, ignore, pick
from clusterconsensus.simulation.faults.bit_rot import damage, damage_last_write
from clusterconsensus.simulation.machine import Machine


def slow_disk(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng)
    machine.disk_seconds = rng.choice((0.005, 0.05, 0.3))
    seconds = context.random_duration(rng)

    def quick() -> None:
        machine.disk_seconds = 0.0002

    context.later(seconds, quick)
    return f"disk operations on {machine} take {machine.disk_seconds} s each for {seconds:.2f} s"


def hung_disk(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng, context.cluster.masters if rng.random() < 0.5 else None)
    machine.disk_hangs = True
    seconds = context.random_duration(rng)
    context.later(seconds, machine.unhang)
    return f"the disk of {machine} hangs for {seconds:.2f} s"


def failed_sync(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    machine.disk.fail_next("datasync", OSError(errno.EIO, "input/output error"))
    return f"the next sync of {machine} will fail"


def failed_write(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    machine.disk.fail_next("pwrite", OSError(errno.EIO, "input/output error"))
    return f"the next write of {machine} will fail"


def full_disk(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng)
    disk = machine.disk
    disk.capacity_bytes = (1 << 40) - disk.space_bytes() + rng.choice((0, 1000, 70_000))
    seconds = 2 * context.random_duration(rng)

    def empty() -> None:
        disk.capacity_bytes = 1 << 40

    context.later(seconds, empty)
    return f"the disk of {machine} is full for {seconds:.2f} s"


def rot(context: FaultContext, rng: Random) -> str:
    machine = _any_intact(context, rng)
    what = damage(machine, rng)
    if not what:
        return ""
    if rng.random() < 0.7:
        machine.kill()
        context.later(0.1, machine.start)
    return f"{what} on {machine}"


def _any_intact(context: FaultContext, rng: Random) -> Machine:
    """Pick a machine whose disk can be corrupted without endangering the majority.

    The corruption may be detected late and may be beyond repair, so the machine does not count
    towards the majority until it has recovered.
    """
    cluster = context.cluster
    machines = [m for m in cluster.machines.values() if not (m.is_lost or m.in_doubt)]
    machine = context.any_machine(rng, machines)
    if machine.life is None or not cluster.may_lose_another():
        raise NoTargetError
    return machine


def flip_journal(context: FaultContext, rng: Random) -> str:
    """Flip a bit in a running member's journal. The next start or scrub detects it."""
    machine = _any_intact(context, rng)
    if not machine.runs:
        return ""
    what = damage(machine, rng, bits=True)
    return f"{what} on {machine}, which keeps running" if what else ""


def flip_snapshot(context: FaultContext, rng: Random) -> str:
    """Flip a bit in a snapshot. The member must recover from its other snapshot and the log
    after it, or else from its peers.
    """
    cluster = context.cluster
    machine = context.any_machine(rng, [m for m in cluster.machines.values() if not m.is_lost])
    if machine.life is None:
        return ""
    path = pick(rng, machine.snapshots.paths())
    if not _can_do_without(context, machine, path) and (
        machine.in_doubt or not cluster.may_lose_another()
    ):
        return ""
    size = len(machine.disk.content(path).durable)
    machine.disk.flip(path, rng.randrange(size), rng.randrange(8))
    machine.note_damage(path)
    if rng.random() < 0.5:
        machine.kill()
        context.later(0.1, machine.start)
    return f"a bit flips in {path} on {machine}"


def _can_do_without(context: FaultContext, machine: Machine, path: str) -> bool:
    """Return whether the machine can rebuild its state without the snapshot at ``path``."""
    incarnation = machine.life
    if incarnation is None or machine.in_doubt or not incarnation.is_up:
        return False
    base = incarnation.local.log.base.seq
    others = [machine.snapshots.seq(each) for each in machine.snapshots.paths() if each != path]
    return base <= max(others, default=0)


def rot_last(context: FaultContext, rng: Random) -> str:
    """Corrupt the last write of a member, and restart it with ``paranoid``.

    Without that setting the write would look torn by a crash and be truncated. With it, the
    member cannot determine its last promise and stays down.
    """
    machine = _any_intact(context, rng)
    if not machine.runs:
        return ""
    machine.kill()
    found = damage_last_write(machine, rng)
    context.later(0.1, machine.start)
    if not found:
        return ""
    machine.is_paranoid = True
    return f"the last write of {machine} is corrupted"


def wipe(context: FaultContext, rng: Random) -> str:
    cluster = context.cluster
    machine = _any_intact(context, rng)
    if cluster.has_stranger:
        return ""
    context.operators.wiped = True
    machine.crash()
    machine.wipe()
    context.later(0.2, machine.start)
    return f"the disk of {machine} is wiped"


def snapshot_now(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng, context.cluster.up)
    machine.ask(lambda participant: participant.snapshot()).add_done_callback(ignore)
    return f"a snapshot is requested on {machine}"


def slow_snapshot(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng)
    machine.snapshot_seconds = rng.choice((0.1, 1.0, 5.0))
    seconds = 2 * context.random_duration(rng)

    def quick() -> None:
        machine.snapshot_seconds = 0.0

    context.later(seconds, quick)
    return f"snapshots on {machine} take {machine.snapshot_seconds} s each for {seconds:.2f} s"


def power_in_snapshot(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    machine.lose_power_at(1 + rng.randrange(12), "/snapshot-")
    if rng.random() < 0.5:
        machine.ask(lambda participant: participant.snapshot()).add_done_callback(ignore)
    _restart_when_down(context, machine, 0.5 + rng.random() * 2.0)
    return f"{machine} will lose power in the middle of a snapshot"


def _restart_when_down(context: FaultContext, machine: Machine, seconds: float) -> None:
    def look() -> None:
        if machine.runs:
            context.later(seconds, look)
        else:
            machine.start()

    context.later(seconds, look)


def power_in_install(context: FaultContext, rng: Random) -> str:
    operations, dies = rng.randrange(10), rng.random() < 0.3
    seconds = 0.5 + rng.random() * 2.0

    def inject(machine: Machine) -> None:
        context.cluster.did(f"{machine} is about to install a snapshot, and loses power")
        if operations:
            machine.lose_power_at(operations)
        elif dies:
            context.later(0.0, machine.kill)
        else:
            context.later(0.0, machine.crash)
        _restart_when_down(context, machine, seconds)

    context.armed_installs.append(inject)
    return "the next member that installs a snapshot will lose power"


def old_image(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    image = machine.disk.snapshot_image()
    seconds = 2 * context.random_duration(rng)

    def restore() -> None:
        machine.crash()
        machine.disk.restore_image(image)
        context.later(0.1, machine.start)
        context.cluster.did(f"the disk of {machine} is rolled back by {seconds:.2f} s")

    context.later(seconds, restore)
    return f"the disk of {machine} is imaged for a later rollback"


def lying_disk(context: FaultContext, rng: Random) -> str:
    machine = context.any_running(rng)
    machine.disk.lie = True

    def fails() -> None:
        machine.crash()
        machine.disk.lie = False
        context.later(0.1, machine.start)

    context.later(context.random_duration(rng), fails)
    return f"the disk of {machine} ignores syncs"


def lost_majority(context: FaultContext, rng: Random) -> str:
    cluster = context.cluster
    ids = [machine for machine in cluster.machines.values() if machine.life is not None]
    seconds = context.plan.seconds * (0.3 + 0.5 * rng.random())

    def lose() -> None:
        for machine in ids[: len(ids) // 2 + 1]:
            machine.crash()
            machine.is_lost = True
        cluster.did("a majority is permanently lost")

    context.later(seconds, lose)
    return f"a majority will be lost after {seconds:.2f} s"
