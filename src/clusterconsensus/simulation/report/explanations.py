"""Explanations of the protocol's rules for readers who do not know the protocol.

A failing run names a rule. ``explanation`` gives the rule's guarantee, the consequence of a
violation for users, and where to start debugging. ``docs/internals/protocol.md`` has the exact
rules.
"""

from typing import NamedTuple


class Explanation(NamedTuple):
    """A rule's guarantee (``promise``), the effect of a violation (``meaning``) and where to look
    (``place``), one short paragraph each.
    """

    promise: str
    meaning: str
    place: str


_LOST = "An acknowledged write can be lost."
_SPLIT = (
    "The members disagree (split brain): clients of one see writes that clients of another never "
    "see, and the cluster cannot repair this by itself."
)

INVARIANTS = {
    1: Explanation(
        "Each committed log position holds the same entry on every member, permanently.",
        _SPLIT,
        "Two members committed different entries at one sequence. Find the two masters that "
        "appended them, and how the later one was elected without the earlier entry (E5, E6), or "
        "how a member committed what its master never verified (R6).",
    ),
    2: Explanation(
        "In one ballot (one term of office) there is at most one master.",
        "Two masters act with the same authority, and followers cannot distinguish them. " + _SPLIT,
        "A member promised one ballot twice. Look for a promise sent before it was durable (D1, "
        "D2), a ballot without an owner, or a quorum smaller than a majority.",
    ),
    3: Explanation(
        "If two logs hold the same entry at a position, they are identical up to that position.",
        "Comparing last entries no longer shows which log is more complete, and elections rely "
        "on that. " + _LOST,
        "A follower appended after an entry that it does not hold (R1e), or a master changed an "
        "entry that it had already sent (R2).",
    ),
    4: Explanation(
        "A new master has every entry that was committed before its election.",
        _LOST,
        "Look at the new master's election. Did a member that promised hold the missing entry, "
        "and was its log adopted (E5, E6)? Was the entry committed correctly: durable on a "
        "majority, in its master's ballot (R5)?",
    ),
    5: Explanation(
        "A member that promised a ballot never follows an older master, even after a restart.",
        "A deposed master can still collect acknowledgements while its successor does the same. "
        + _SPLIT,
        "Look for a promise sent before it was durable (D1 to D3), a restart that loaded an "
        "older promise (W7), or an Accept that did not raise the promise (R1b).",
    ),
    6: Explanation(
        "A member's commit index and applied index never decrease.",
        "A reader can see a value and then an older one.",
        "Check how followers advance their commit index (R6), and how it is restored after a "
        "crash (W7).",
    ),
    7: Explanation(
        "Committed entries are never truncated from a log.",
        _LOST,
        "Logs are truncated when a follower conflicts with its master (R1f) and during elections "
        "(E5). One of the two logs lacked a required entry: see I-4.",
    ),
    8: Explanation(
        "A member acknowledges only entries that are on its disk.",
        "The master counts copies that do not exist. " + _LOST,
        "Check the acknowledged match index. It must be the lower of the last entry verified in "
        "this ballot and the last durable entry (D3).",
    ),
    9: Explanation(
        "A master changes its log only by appending to the end.",
        "Two different writes get the same log position. " + _SPLIT,
        "Check where the master appends (R2, R4), and whether it had already stepped down (E9).",
    ),
    10: Explanation(
        "An entry is committed only when a majority of voters durably holds it, and an entry of "
        "the current master at or after it.",
        "An entry is committed with too few copies. " + _LOST,
        "Check how the master counts copies (R5, D4). It must not commit older ballots' entries "
        "by counting, count its own unsynced copy, or use an outdated configuration (M5).",
    ),
    11: Explanation(
        "Voters change one at a time, and only after the previous change is committed.",
        "Two disjoint groups of members can each act as a majority. " + _SPLIT,
        "Check the conditions for appending a configuration: the previous one (M2) and an entry "
        "of the master's own ballot (M3) must be committed.",
    ),
    12: Explanation(
        "Only members with a vote are counted, and each is counted once.",
        "A minority can commit entries or elect a master. " + _LOST,
        "Check which voters are counted: those of the latest configuration in the log (M5), "
        "identified by id and disk (I2).",
    ),
    13: Explanation(
        "Members that have applied the same log are in the same state.",
        "Two members return different results for the same query, although no write was lost.",
        "The state machine or the applier is not deterministic, or an entry was skipped or "
        "applied twice (R8, R9). Compare the results at the first sequence that differs.",
    ),
    14: Explanation(
        "A snapshot contains exactly the changes up to its sequence.",
        "A member that starts from the snapshot lacks a write, or has it twice.",
        "Check the sequence at which the snapshot is taken, and the first entry applied after it.",
    ),
    15: Explanation(
        "However often a request is sent, it takes effect once.",
        "A write, such as a money transfer, was applied twice.",
        "Check the table of outcomes by session and request number (X1). Was the duplicate "
        "detected during apply, or had its outcome been discarded too early?",
    ),
    16: Explanation(
        "Operations are linearizable: the cluster behaves like a single computer, and a read "
        "sees every write that was acknowledged before it.",
        "A client saw an old value after a newer one, or missed an acknowledged write.",
        "Start with the calls marked as wrong in the client history. For a read: did the master "
        "confirm its leadership after the request arrived (L1), and had it committed an entry of "
        "its own (E8)? For a write: see I-4 and I-15.",
    ),
    17: Explanation(
        "A write is acknowledged only after it is committed.",
        _LOST + " The loss may show only after the next crash.",
        "Check when the response is sent: after commit and apply (D10), which both require "
        "durability (D5).",
    ),
    18: Explanation(
        "At most one member at a time holds a lease to serve reads without contacting the others.",
        "A client can read a stale value from a deposed master.",
        "Check the lease duration on the master and on the followers, and the clocks that "
        "measure it.",
    ),
    19: Explanation(
        "A member that lost its disk, or belongs to another cluster, cannot vote.",
        "A member votes although it has lost entries that it acknowledged. " + _LOST,
        "Check the cluster, source and disk ids in messages (I2, I4), and the identity check "
        "when a directory is opened (W6).",
    ),
    20: Explanation(
        "A member that was removed never acts again.",
        "A removed machine returns and takes part in elections. " + _SPLIT,
        "Check whose votes are counted (M5), and whether ids are reused (I3).",
    ),
    21: Explanation(
        "Acknowledged writes survive any crash, even of all members at once.",
        _LOST,
        "Check what was durable when the acknowledgement was sent (D2, D3, D4), and what "
        "recovery kept (W3). Look at the crash before the loss, and at the last durable mark "
        "before it.",
    ),
    22: Explanation(
        "While a majority is running and connected, the cluster makes progress: writes succeed "
        "within a bounded time, all members converge, and every call returns.",
        "The cluster or a call is stuck although all faults have ended. No data is lost.",
        "If elections keep failing: do refusals report the higher ballot (E2), and are the "
        "timers randomized (E1, E10)? If there is a master: does it send to lagging followers "
        "(R3), and does its disk respond (E9)? If only a call is stuck: is its request "
        "retransmitted (X3)?",
    ),
}

RULES = {
    "D1": Explanation(
        "A candidate's own promise is durable before it requests votes.",
        "After a crash the candidate may follow an older master. See I-5. " + _SPLIT,
        "Check where Prepare is sent, in consensus/election.",
    ),
    "D2": Explanation(
        "A promise is durable before it is sent.",
        "After a crash a voter forgets its vote, and votes again. " + _SPLIT,
        "Check where Promise is sent, in consensus/acceptor.",
    ),
    "D3": Explanation(
        "Entries are durable before a member acknowledges them.",
        "A crash can destroy a copy that the master has counted. " + _LOST,
        "Check the match index of Accepted, in consensus/acceptor and consensus/replica_state.",
    ),
    "D5": Explanation(
        "A member applies an entry only when it is committed and locally durable.",
        "A member exposes a change that it can lose in a crash.",
        "Check the limit up to which a member applies, in consensus/replica_state.",
    ),
    "M2": Explanation(
        "A membership change starts only after the previous one is committed.",
        "Two disjoint groups of members can each act as a majority. " + _SPLIT,
        "Check where a configuration is appended, in consensus/membership. See I-11.",
    ),
    "D7": Explanation(
        "A snapshot is complete and durable under its final name before a member relies on it.",
        "The log is compacted, but a crash can destroy the snapshot that replaces it. " + _LOST,
        "Check where a snapshot is written and renamed, in storage/snapshot_store.",
    ),
    "E11": Explanation(
        "A handover is reported as successful only after the target has become master.",
        "An operator may shut down a machine that is still master. No data is lost.",
        "Check how a handover completes, in consensus/handover and consensus/membership.",
    ),
    "L4": Explanation(
        "A local read with bounded staleness sees every write acknowledged before that bound.",
        "A client gets an older value than it allowed.",
        "Check when a member considers itself current (runtime/requests), and which clock it uses.",
    ),
    "M6": Explanation(
        "A membership change is reported as successful only after it is committed.",
        "An operator proceeds to the next step while the previous one can still be lost.",
        "Check the response to a request in consensus/membership: the configuration must be "
        "committed.",
    ),
    "M8": Explanation(
        "A member considers itself removed only if it was.",
        "A valid member stops participating, so the cluster lacks a vote until an operator "
        "intervenes.",
        "Check the source of the removal notice. It must be a committed configuration, or a "
        "member that has one (consensus/replica_state and consensus/acceptor).",
    ),
    "S4": Explanation(
        "A snapshot replaces a log only after the snapshot is durable.",
        "A crash can destroy both the log and the snapshot. " + _LOST,
        "Check the handling of the last chunk in consensus/catchup, and startup in "
        "runtime/snapshots/restore.",
    ),
    "S6": Explanation(
        "Every compacted entry is covered by a valid durable snapshot.",
        "After a crash, part of the history is missing. " + _LOST,
        "Check how far the log is compacted, in consensus/catchup.",
    ),
    "W3": Explanation(
        "Recovery distinguishes corruption from torn writes, so an uncorrupted disk always opens "
        "normally.",
        "A healthy member loses its vote or refuses to start.",
        "Check how corruption is detected, in storage/journal_scan and runtime/snapshots/restore.",
    ),
    "W5": Explanation(
        "A member that lost acknowledged entries votes again only after recovering them all.",
        "The member votes as if it had never acknowledged the lost entries. " + _LOST,
        "Check the recovery target that the master sends, its ballot, and the request that it "
        "responds to (consensus/recovery).",
    ),
    "X4": Explanation(
        "A write reported as “not applied” has not taken effect and never will. Uncertain "
        "outcomes are reported as unknown.",
        "A write that was reported as failed took effect. A client that retried it applied it "
        "twice.",
        "Check the attempt numbers of submits: a member must ignore every duplicate of an "
        "attempt that it has refused (consensus/replica, runtime/requests/submits).",
    ),
    "O1": Explanation(
        "A master runs each call on the state that its whole log leads to.",
        "A call has missed earlier changes, so its writes may overwrite them.",
        "Check the barrier (consensus/execution), and when the fork is replaced "
        "(runtime/execution).",
    ),
    "O2": Explanation(
        "No outcome or write of a call is seen before its entry commits.",
        "A reader may act on data that a failover then removes.",
        "Check what the fork shares with the applied state (machine/cells/engine).",
    ),
    "O3": Explanation(
        "A record is logged only in the ballot that has computed it.",
        "Its calls may have missed the changes of another master.",
        "Check what a master forgets when it steps down (consensus/execution, runtime/execution).",
    ),
    "O4": Explanation(
        "A master runs exactly the requests that their sessions have not used yet.",
        "A repeated call takes effect twice, or a new one is skipped.",
        "Check the fork's copies of the sessions (runtime/execution/fork).",
    ),
    "O5": Explanation(
        "A call's context has the sequence and the time at which its run began.",
        "Two calls may get the same ids, or see the time go backwards.",
        "Check the effect Execute (consensus/master), and its use in runtime/execution/fork.",
    ),
    "O6": Explanation(
        "A record in parts counts only with its last entry, and no snapshot, comparison or "
        "handover lies between its parts.",
        "A member may lack the beginning of a record, and stop at its last entry.",
        "Check Parts (runtime/records), and the uses of is_between_parts and is_between_entries.",
    ),
    "T1": Explanation(
        "A lock never has more holders than it allows, and each holder has a new token.",
        "Two programs can modify the protected resource at the same time.",
        "Check how a waiter finds its blockers, in atomic_execution and recipes/wait_queue.",
    ),
    "T2": Explanation(
        "A lease does not expire while its holder still relies on it.",
        "A successor can acquire a lock before the previous holder has stopped.",
        "Compare the holder's deadline (caller/keeper) with the master's (member/lease_expiry).",
    ),
    "T3": Explanation(
        "Each addition to a counter is applied exactly once, or reported as failed or unknown.",
        "A counter has the wrong value, or two callers receive the same number.",
        "Check the addition in atomic_execution, and the retries in store/client/requests.",
    ),
    "T4": Explanation(
        "A queue entry has one consumer at a time, and stays queued until it is done.",
        "A job is lost, or processed by two consumers at once.",
        "Check how entries are claimed and settled, in store/replicated/atomic_execution.",
    ),
    "T5": Explanation(
        "A watch delivers every revision completely, once and in order.",
        "A cache that follows the watch silently differs from the store.",
        "Check where a watch resumes, in store/member/watch and store/client/watches.",
    ),
    "T6": Explanation(
        "A lease survives a short outage, and a holder that loses its lock is interrupted.",
        "Work is aborted without cause, or continues without the lock.",
        "Check the renewals in store/caller/keeper, and the monitor in recipes/lease_guard.",
    ),
    "T7": Explanation(
        "A waiter gets a free lock or queue entry, and an abandoned wait leaves nothing behind.",
        "Programs hang although the cluster is working. No data is lost.",
        "Check what the waiter watches (recipes), and how its lease ends (caller/acquisition).",
    ),
    "T8": Explanation(
        "A watch stays current while its process can reach a working member.",
        "A program acts on outdated data without noticing.",
        "Check the heartbeats in store/member/watch_server and store/client/watch_feed.",
    ),
    "T9": Explanation(
        "A tick of a schedule is claimed once, when it is due and the previous job has ended.",
        "A periodic job runs twice, too early, or next to its predecessor.",
        "Check how store/recipes/tick_claimer advances the schedule's record.",
    ),
    "T10": Explanation(
        "A mirror shows one revision of its map, and does not understate its staleness.",
        "A program acts on wrong or outdated settings without noticing.",
        "Check how store/recipes/map_replica loads and verifies its copy.",
    ),
    "T11": Explanation(
        "TTLs, delays and backoffs last as long as requested.",
        "A key disappears early, a rate limit never resets, or an entry is delivered too soon.",
        "Check the leases and timers in store/replicated/atomic_execution.",
    ),
    "agreement": INVARIANTS[1],
    "linearizability": INVARIANTS[16],
    "liveness": INVARIANTS[22],
    "determinism": Explanation(
        "The same seed gives the same run, event for event.",
        "A failure that the simulator finds might not be reproducible.",
        "Look for behaviour that does not derive from the seed: a real clock, the order of a "
        "set, or an object's address.",
    ),
    "crash": Explanation(
        "No fault of the network, the disks or other members causes an unexpected exception.",
        "A member crashed with an unexpected exception. The others continue if they are a "
        "majority, but the same bug can crash them too.",
        "Check the traceback in the log, and that member's last events.",
    ),
}

_SECTIONS = {
    "D": "durability (section 3)",
    "E": "electing a master (section 4)",
    "R": "replication (section 5)",
    "S": "catching up and compaction (section 6)",
    "L": "reads (section 7)",
    "X": "clients and the outcomes of their calls (section 8)",
    "I": "member identity (section 9)",
    "M": "membership (section 10)",
    "W": "storage, restart and corruption (section 11)",
    "K": "code structure (section 13)",
}


def explain(rule: str) -> Explanation:
    """Return the explanation of a rule.

    Arguments:
        rule: A rule such as ``I-4``, ``X4`` or ``crash``. A rule without its own explanation gets a
            general one for its section.
    """
    head, _, number = rule.partition("-")
    if head == "I" and number.isdigit() and int(number) in INVARIANTS:
        return INVARIANTS[int(number)]
    if rule in RULES:
        return RULES[rule]
    if rule[:1] in _SECTIONS and rule[1:2].isdigit():
        return Explanation(
            f"This is a protocol rule about {_SECTIONS[rule[0]]}.",
            "The library's guarantees depend on this rule. A violation that was harmless in this "
            "run may do harm in another.",
            f"See rule {rule} in docs/internals/protocol.md. "
            "The modules that implement it cite its number.",
        )
    return Explanation(
        f"“{rule}” is a check of the simulator, not a protocol rule.",
        "The message above describes the problem.",
        "Check the last events before the violation.",
    )
