"""The plan of a seed: the cluster's size and settings, its clients, and the schedule of faults.

Plans use swarm testing (Groce and others, *Swarm Testing*, ISSTA 2012): each seed enables a random
subset of the faults at a random intensity. Some seeds only lose messages and others only break
disks, so bugs that need a particular combination eventually meet it.

The plan is generated before the run, as a list of numbered *actions*, each with its own random
generator. That lets ``shrink`` repeat a run with fewer actions.
"""

from random import Random

import msgspec

from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.codec_workload import NAME as SHAPES
from clusterconsensus.simulation.recipes.workload import ANY_RECIPE, RECIPES
from clusterconsensus.simulation.workloads import PLAIN


class Fault(msgspec.Struct, frozen=True):
    """One kind of fault.

    Attributes:
        name: The name that ``--faults`` accepts.
        what: A one-line description.
        every_seconds: The approximate interval between injections; 0 if the fault lasts for the
            whole run.
        likely: The probability that a seed enables the fault. 0 means only on request, because no
            cluster can survive it.
    """

    name: str
    what: str
    every_seconds: float
    likely: float


STORE_FAULTS = (
    Fault("client-cut", "a store client is partitioned from some or all members", 6, 0.7),
    Fault("client-late-response", "a client gets late responses, then is partitioned", 5, 0.3),
    Fault("client-pause", "a store client is suspended for a while", 15, 0.4),
    Fault("client-restart", "a store client is killed or closed, and restarted", 15, 0.5),
    Fault("stale-member", "a member in use by a client is partitioned for a long time", 8, 0.4),
    Fault("revoke", "an operator ends the lease or deletes the key of a holder", 10, 0.4),
    Fault("compact", "a store's history is compacted", 8, 0.4),
)
"""Faults that affect only store workloads."""

FAULTS: tuple[Fault, ...] = (
    # processes
    Fault("kill", "a process is killed and later restarted", 15, 0.5),
    Fault("close", "a process shuts down cleanly and is restarted", 20, 0.3),
    Fault("power", "a machine loses power: unsynced writes are kept, lost or torn", 15, 0.5),
    Fault("power-in-operation", "the power fails between two file operations", 15, 0.5),
    Fault("restart-all", "all processes are killed and restarted", 60, 0.2),
    Fault("power-all", "every machine loses power at once", 60, 0.2),
    Fault("kill-master", "the master is killed", 15, 0.3),
    Fault("pause", "a process is suspended while its clock keeps running", 20, 0.4),
    Fault("freeze", "a process is suspended, and its clock stops too", 25, 0.25),
    Fault("slow-member", "a member's network, disk and responses are slow for long", 25, 0.2),
    Fault("minority-down", "a minority stays down or slow after all other faults end", 0, 0.4),
    # disks
    Fault("slow-disk", "a disk is slow for a while", 25, 0.4),
    Fault("hung-disk", "a disk stops responding for a while", 30, 0.3),
    Fault("failed-sync", "a sync fails, its pages are dropped, the next one succeeds", 30, 0.3),
    Fault("failed-write", "a write fails", 40, 0.2),
    Fault("full-disk", "a disk is full for a while", 40, 0.25),
    Fault(
        "rot", "stored data is corrupted: a bit, a zeroed block or a misdirected block", 40, 0.25
    ),
    Fault("rot-last", "the last write of a member with paranoid=True is corrupted (W3)", 40, 0.2),
    Fault("wipe", "a machine restarts with an empty disk", 60, 0.15),
    Fault("flip-journal", "a bit flips in the journal of a running member", 30, 0.25),
    Fault("flip-snapshot", "a bit flips in a snapshot", 25, 0.25),
    # snapshots
    Fault("snapshot-now", "an operator requests a snapshot", 10, 0.3),
    Fault("slow-snapshot", "snapshot writes are slow for a while", 20, 0.25),
    Fault("power-in-snapshot", "the power fails while a snapshot is written or received", 15, 0.3),
    Fault("power-in-install", "the power fails while a snapshot replaces the log", 15, 0.3),
    # the network
    Fault("loss", "messages are lost", 0, 0.35),
    Fault("delay", "some messages are delayed, by up to ten election timeouts", 0, 0.35),
    Fault("repeat", "messages arrive twice", 0, 0.3),
    Fault("overtake", "messages are reordered", 0, 0.3),
    Fault("garble", "frames are corrupted, or truncated by a connection reset", 0, 0.2),
    Fault("replay", "an old message is delivered again", 8, 0.3),
    Fault("misdeliver", "a message is delivered to the wrong machine", 15, 0.2),
    Fault("cut", "two machines cannot reach each other", 15, 0.4),
    Fault("one-way", "a link works in one direction only", 15, 0.35),
    Fault("split", "the network is partitioned into two groups", 20, 0.4),
    Fault("bridge", "the network is partitioned, but one machine reaches both groups", 25, 0.25),
    Fault("isolate", "a machine is isolated, in one direction or both", 20, 0.35),
    Fault("isolate-master", "the master is isolated", 20, 0.35),
    Fault("disconnect", "a connection is reset", 15, 0.3),
    Fault("block", "all messages of certain types are dropped", 25, 0.25),
    # timed to hit a vulnerable step
    Fault(
        "configuration-then-cut",
        "a master is isolated right after writing a configuration",
        20,
        0.3,
    ),
    Fault(
        "one-accept",
        "a master is isolated after only one of its Accept messages was delivered",
        20,
        0.4,
    ),
    Fault(
        "restart-relay",
        "a member that relays a client's change restarts before the change commits",
        6,
        0.35,
    ),
    Fault("lost-answer", "all members are killed before a client gets its response", 20, 0.25),
    Fault("elections", "members start elections although the master is healthy", 15, 0.35),
    Fault("duel", "all members start elections at once, and Accept messages are lost", 25, 0.3),
    Fault("twins", "two successive masters use the same ballot number", 12, 0.25),
    Fault("lease-edge", "a master is isolated, and replaced as early as its lease allows", 8, 0.25),
    # applications
    Fault("slow-apply", "a state machine is slow for a while", 25, 0.3),
    Fault("elsewhere", "clients resend calls with an unknown outcome to another member", 0, 0.4),
    Fault("outside", "some clients are external: they fail over between members and retry", 0, 0.4),
    Fault(
        "restore", "the cluster is restored from a backup while its clients keep running", 0, 0.2
    ),
    Fault("stranger", "a foreign cluster tries to add a member of this one", 20, 0.15),
    # clocks
    Fault("wall-clock", "a wall clock jumps", 20, 0.3),
    Fault("drift", "clocks run too fast or too slow", 0, 0.3),
    Fault("lease-clock", "clocks that leases depend on drift and jump, within the bound", 6, 0.25),
    Fault("clock-ahead", "all wall clocks are far ahead, and are corrected", 10, 0.25),
    Fault("wrong-clock", "one wall clock is wrong by up to a year, for the entire run", 0, 0.2),
    # settings
    Fault("settings", "a rolling restart changes lease reads or the election timeout", 12, 0.2),
    # members
    Fault("members", "members are added under load", 30, 0.4),
    Fault(
        "membership", "the cluster keeps growing to all machines and shrinking to one voter", 0, 0.3
    ),
    Fault("remove-member", "a member is removed, possibly the master or an isolated one", 25, 0.25),
    Fault("replace-wiped", "a member loses its disk and is readmitted", 25, 0.25),
    Fault("transfer", "the mastership is handed over", 10, 0.3),
    Fault("move", "members restart at new addresses, and the membership changes", 12, 0.25),
    *STORE_FAULTS,
    # outside the fault model
    Fault("old-image", "a disk is rolled back to an old image", 30, 0.0),
    Fault("lying-disk", "a disk ignores syncs, then loses power", 30, 0.0),
    Fault("lost-majority", "a majority of the disks is permanently lost", 0, 0.04),
)
BY_NAME = {fault.name: fault for fault in FAULTS}

NEED_EXTERNAL_CLIENTS = {"outside", "restart-relay", "lost-answer"}
"""Faults that need external clients."""


class Action(msgspec.Struct, frozen=True):
    """One injection of a fault, ``at`` seconds after fault injection begins."""

    number: int
    at: float
    fault: str


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration and fault schedule of one seed."""

    seed: int
    members: int
    spare: int
    """The number of extra machines that faults may create and add."""
    machines: int = 0
    """The number of machines at the start, including non-members. At least ``members`` are
    created.
    """
    seconds: float
    """The duration of fault injection, in virtual seconds."""
    faults: tuple[str, ...]
    actions: tuple[Action, ...]
    workload: str
    clients: int
    pause_seconds: float
    patience_seconds: float
    burst: int
    settings: Settings

    @property
    def outside(self) -> int:
        """The number of external clients."""
        return self.clients - 1 if NEED_EXTERNAL_CLIENTS & set(self.faults) else 0

    def without(self, faults: frozenset[str]) -> Plan:
        """Return a copy of the plan without the named faults."""
        return msgspec.structs.replace(
            self,
            faults=tuple(name for name in self.faults if name not in faults),
            actions=tuple(action for action in self.actions if action.fault not in faults),
        )

    def only(self, numbers: frozenset[int]) -> Plan:
        """Return a copy of the plan with only the actions that have these numbers."""
        return msgspec.structs.replace(
            self, actions=tuple(action for action in self.actions if action.number in numbers)
        )


def draw(
    seed: int,
    *,
    members: int | None = None,
    seconds: float | None = None,
    faults: tuple[str, ...] | None = None,
    workload: str | None = None,
) -> Plan:
    """Generate the plan of a seed.

    Arguments:
        seed: The seed, which determines every random choice.
        members: The number of voters; random if None.
        seconds: The duration of fault injection in virtual seconds; random if None.
        faults: The names of the faults to enable; random if None.
        workload: The name of a built-in workload, or ``own``; random if None.

    Raises:
        ValueError: a fault name is unknown.
    """
    rng = Random(f"{seed}/plan")
    count = rng.choice((1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5))
    drawn_seconds = rng.choice((10.0, 10.0, 15.0, 20.0, 30.0))
    strength = rng.choice((0.5, 1.0, 1.0, 2.0, 4.0))
    share = rng.choice((0.3, 0.7, 1.0, 1.5))
    if workload == ANY_RECIPE:
        workload = list(RECIPES)[seed % len(RECIPES)]
    store_share = 0.0
    if workload in RECIPES:
        # The liveness checks need periods in which the cluster works, so some seeds are milder.
        share, store_share = share * Random(f"{seed}/store").choice((0.2, 0.5, 1.0)), 1.0
    drawn = tuple(
        fault.name
        for fault in FAULTS
        # Each fault has its own generator, so adding a fault does not change which others a seed
        # has.
        if Random(f"{seed}/draw {fault.name}").random()
        < min(0.9, fault.likely * (store_share if fault in STORE_FAULTS else share))
    )
    for name in faults or ():
        if name not in BY_NAME:
            raise ValueError(f"unknown fault {name!r}; choose from {', '.join(sorted(BY_NAME))}")
    names = drawn if faults is None else tuple(f.name for f in FAULTS if f.name in faults)
    lasts = drawn_seconds if seconds is None else seconds
    small = rng.random() < 0.6
    times = rng.choice((0.5, 1.0, 1.0))
    settings = Settings(
        election_timeout_seconds=times,
        heartbeat_seconds=times * rng.choice((0.1, 0.2, 0.2)),
        disk_timeout_seconds=times,
        retry_seconds=rng.choice((0.3, 1.0)),
        segment_bytes=64 * KIB,
        max_batch_bytes=2 * KIB if small else 64 * KIB,
        max_change_bytes=64 * KIB,
        max_message_bytes=256 * KIB,
        peer_queue_bytes=4096 * KIB,
        window_messages=3 if small else 64,
        window_bytes=256 * KIB,
        max_staged_bytes=64 * KIB if small else 1024 * KIB,
        max_pending_bytes=1024 * KIB,
        log_cache_bytes=6 * KIB if small else 256 * KIB,
        session_expiry_seconds=rng.choice((5.0, 60.0, 3600.0)),
        max_sessions=rng.choice((2, 10, 1000)),
        apply_slice_seconds=0.01,
    )
    settings = _with_snapshots(seed, names, settings)
    kind = workload or rng.choice(PLAIN)
    if workload is None and faults is None and not {*NEED_EXTERNAL_CLIENTS, "restore"} & set(names):
        kind = SHAPES if Random(f"{seed}/what changes hold").random() < 0.4 else kind
    adds = "members" in names or "configuration-then-cut" in names or "move" in names
    plan = Plan(
        seed=seed,
        members=count if members is None else members,
        spare=rng.choice((1, 2)) if adds else 0,
        machines=max(count, 7) if "membership" in names else 0,
        seconds=lasts,
        faults=names,
        actions=_actions(seed, names, lasts, strength),
        workload=kind,
        clients=rng.choice((2, 3, 4, 5)),
        pause_seconds=rng.choice((0.1, 0.3, 0.5)),
        patience_seconds=rng.choice((0.3, 1.0, 3.0)),
        burst=rng.choice((1, 2, 5, 20)),
        settings=settings,
    )
    return _for_store(plan) if kind in RECIPES else plan


def _for_store(plan: Plan) -> Plan:
    """Adapt a plan to a store, whose snapshots are larger and whose programs supply the load."""
    settings = msgspec.structs.replace(
        plan.settings,
        snapshot_entries=max(80, plan.settings.snapshot_entries),
        snapshot_log_bytes=1024 * KIB,
        chunk_bytes=16 * KIB,
        # Renewals never stop, so a slow transfer finishes only if the master keeps the log for it.
        max_kept_log_entries=10_000,
    )
    return msgspec.structs.replace(plan, clients=1, pause_seconds=0.5, burst=2, settings=settings)


def _with_snapshots(seed: int, names: tuple[str, ...], settings: Settings) -> Settings:
    """Return settings that make a short run take and send snapshots. Some enable lease reads."""
    rng = Random(f"{seed}/snapshots")
    keep = rng.choice((1, 1, 5, 50, 1_000))
    settings = msgspec.structs.replace(
        settings,
        snapshot_entries=rng.choice((10, 40, 40, 150, 1_000_000)),
        snapshot_log_bytes=rng.choice((4 * KIB, 32 * KIB, 1024 * KIB)),
        snapshot_on_close=rng.random() < 0.5,
        keep_log_entries=keep,
        max_kept_log_entries=max(keep, rng.choice((20, 10_000))),
        chunk_bytes=rng.choice((128, 1 * KIB, 16 * KIB)),
        catch_up_bytes_per_second=rng.choice((16 * KIB, 1024 * KIB)),
        read_timeout_seconds=5.0,
    )
    aimed = "lease-clock" in names or "lease-edge" in names
    leases = Random(f"{seed}/leases").random() < 0.3 or aimed
    # The drift fault needs a correspondingly wide bound.
    drift = 0.5 if "drift" in names else 0.1
    return msgspec.structs.replace(settings, lease_reads=leases, max_clock_drift=drift)


def _actions(
    seed: int, names: tuple[str, ...], seconds: float, strength: float
) -> tuple[Action, ...]:
    """Schedule the faults. Each has its own generator, so omitting one does not move the others."""
    times: list[tuple[float, str]] = []
    for name in names:
        rng = Random(f"{seed}/{name}")
        every = BY_NAME[name].every_seconds / strength
        if every <= 0:
            times.append((0.0, name))
            continue
        at = rng.random() * min(every, seconds)  # at least once
        while at < seconds:
            times.append((at, name))
            at += every * (0.3 + 1.4 * rng.random())
    times.sort()
    return tuple(Action(number, at, name) for number, (at, name) in enumerate(times, 1))
