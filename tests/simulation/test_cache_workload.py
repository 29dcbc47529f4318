"""Caches in the simulator. The deliberate bugs show that each of its checks can fail."""

import pytest

from clusterconsensus.simulation.faults.plan import STORE_FAULTS
from clusterconsensus.simulation.runner.patching import Hunk, changed
from tests.simulation.cache_model import RULE
from tests.simulation.cache_workload import run_cache_seed
from tests.support.searches import combined, how_many

FIRST_SEED = how_many(0, 0, "CACHE_SEED")
SEEDS = how_many(1, 10, "CACHE_SEEDS")
SECONDS = how_many(0, 0, "CACHE_SECONDS") or None
"""The duration of the faults; by default each seed draws 10 to 30 s."""
FAULTS = ("isolate", *(fault.name for fault in STORE_FAULTS))
SHORT = {"members": 3, "seconds": 3.0, "faults": FAULTS}

EXECUTION, RECIPE = "store/replicated/cache_execution.py", "store/recipes/cache.py"


def bug(symptom, path, function, old, new):
    """Return a pattern of the violation, and the change of one line that must cause it."""
    return symptom, (Hunk(path, function, (f"-{old}", *(f"+{line}" for line in new.splitlines()))),)


DIFFERS = "the store has"
ORDER = "order = usage.by_write if draft.context.level >= EVICTION_LEVEL else usage.by_deadline"
FITS = "is_within_limits = count <= max_entries and size <= max_bytes"
IS_MISSING = "if current is None or layout.has_expired(current, draft.time):"
SUM = "draft.put(key, deadline + incremented, current.lease)"
READ = "results = await self._store.ask_all(ranges, timeout=timeout)"

BUGS = {
    "eviction order of 0.6.0": bug(
        DIFFERS, EXECUTION, "_evict", ORDER, "order = usage.by_deadline"
    ),
    "max_entries is exceeded": bug(
        DIFFERS, EXECUTION, "_evict", FITS, FITS.replace("max_entries", "max_entries + 1")
    ),
    "max_bytes is ignored": bug(
        DIFFERS, EXECUTION, "_evict", FITS, "is_within_limits = count <= max_entries"
    ),
    "one entry too many is evicted": bug(
        DIFFERS, EXECUTION, "_evict", FITS, FITS.replace("count <=", "count <")
    ),
    "quota is ignored": bug(
        DIFFERS,
        EXECUTION,
        "write_cache",
        "_evict(draft, change, index.total, math.inf, all_caches_max_bytes)",
        "pass",
    ),
    "expired entry is revived": bug(
        DIFFERS, EXECUTION, "write_cache", IS_MISSING, "if current is None:"
    ),
    "add replaces an entry": bug(
        DIFFERS,
        EXECUTION,
        "write_cache",
        IS_MISSING,
        IS_MISSING.replace("if ", "if change.action == CacheAction.ADD or "),
    ),
    "increment is lost": bug(DIFFERS, EXECUTION, "write_cache", SUM, "pass"),
    "lease ends early": bug(
        DIFFERS,
        EXECUTION,
        "_put",
        "draft.grant(lease, math.ceil(ttl), key)",
        "draft.grant(lease, 1, key)",
    ),
    "add is granted twice": bug(
        "add of",
        RECIPE,
        "Cache.add",
        "return not (await self._write(CacheAction.ADD, [entry], ttl, timeout)).found",
        "return bool(await self._write(CacheAction.ADD, [entry], ttl, timeout))",
    ),
    "write is repeated after a timeout": bug(
        "applied twice",
        "store/caller/connection.py",
        "Internals.atomic",
        "result = await self.store.change(change, timeout=timeout)",
        "try:\n"
        "    result = await self.store.change(change, timeout=timeout)\n"
        "except OutcomeUnknownError:\n"
        "    result = await self.store.change(change)",
    ),
    "timeout is reported as a refusal": bug(
        "refused, but applied",
        "store/client/requests.py",
        "Requests._finish",
        "raise error",
        "raise NotAppliedError(str(error))",
    ),
    "write is acknowledged without being sent": bug(
        "not in the log", RECIPE, "Cache.set", "if pairs:", "if len(pairs) == 1:"
    ),
    "read is stale": bug(
        "get of",
        RECIPE,
        "Cache._read",
        READ,
        READ.replace("ranges,", "ranges, consistency='local',"),
    ),
    "read ignores the expiry": bug(
        "get of", RECIPE, "Cache.get", "now = self._store.internals.wall_clock()", "now = 0.0"
    ),
    "clear leaves an entry": bug(
        "clear left",
        RECIPE,
        "Cache.clear",
        "deleted = entries and (await self._write(CacheAction.SET, entries, 0, timeout)).found",
        "deleted = entries and (await self._write(CacheAction.SET, entries[:1], 0, timeout)).found",
    ),
}


BUG_SEEDS = (0, 3, 5, 1, 2, 4, 6, 7, 8, 9)
"""Tried in this order. Seeds 3 and 5 have a small quota."""

EVENTS = (
    *(
        f"cache {call} ({kind})"
        for call in ("get", "set", "add", "increment", "touch", "delete", "clear")
        for kind in ("embedded", "remote")
    ),
    *(f"entry evicted for {limit}" for limit in ("max_entries", "max_bytes", "the quota")),
    "entry culled",
    "entry found expired",
    "entry removed by its lease",
)


@pytest.mark.slow
def test_correct_cache_passes_and_reaches_every_call_and_kind_of_removal():
    results = [run_cache_seed(seed, **SHORT) for seed in BUG_SEEDS[:3]]
    assert [result.violation for result in results] == [None] * 3
    assert [each for each in EVENTS if not any(each in one.sometimes for one in results)] == []


@pytest.mark.parametrize("name", BUGS)
def test_deliberate_bug_fits_the_source(name):
    _, hunks = BUGS[name]
    assert changed(hunks)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize(
    "name", combined(BUGS, ("eviction order of 0.6.0", "add is granted twice"))
)
def test_deliberate_bug_is_caught(name):
    symptom, hunks = BUGS[name]
    violations = (run_cache_seed(seed, hunks=hunks, **SHORT).violation for seed in BUG_SEEDS)
    violation = next(filter(None, violations), None)
    assert violation is not None
    assert (violation.rule, symptom in violation.text) == (RULE, True), violation


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_cache_seed_passes(seed):
    assert run_cache_seed(seed, seconds=SECONDS).violation is None
