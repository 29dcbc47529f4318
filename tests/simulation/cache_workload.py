"""The simulator's workload for caches: programs whose results must be those of ``CacheModel``."""

import asyncio
import itertools
from unittest.mock import patch

from clusterconsensus.errors import ConsensusError, Outcome
from clusterconsensus.simulation.checkers.instrumented_state import HEAD_BYTES
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.machine import WALL_START
from clusterconsensus.simulation.recipes import actors
from clusterconsensus.simulation.recipes.workload import RECIPES
from clusterconsensus.simulation.runner.options import Options, run_seed
from clusterconsensus.store.model.operations import SetQuota
from tests.simulation.cache_model import RULE, CacheModel

CACHES = {
    b"few": {"max_entries": 3, "max_bytes": 2**20},
    b"few-bytes": {"max_entries": 100, "max_bytes": 2000},
    b"culled": {"max_entries": 4, "max_bytes": 2**20, "cull": 2},
}
KEYS = [b"%d" % number for number in range(6)]
TTLS = (None, 0.3, 1.0, 1.0, 3.0)
SMALL_QUOTA_BYTES = 20_000
"""It leaves all caches together less room than their own limits do."""


def run_cache_seed(seed, **options):
    """Run one seed. The workload is registered only meanwhile, so ``store`` keeps its seeds."""
    # No cache call waits for another, so nothing needs time to become overdue after healing.
    with patch.dict(RECIPES, cache=CacheActors), patch.object(actors, "HEALED_SECONDS", 0.5):
        return run_seed(seed, Options(workload="cache", **options))


class CacheActors(actors.RecipeActors):
    """Programs that use several small caches.

    Each write has a unique *mark*, by which the model recognizes it in the log: its value, its
    amount, or the TTL of a touch.
    """

    def __init__(self, cluster, clocks_agree):
        super().__init__(cluster, clocks_agree)
        self._model = CacheModel(lambda event: cluster.sometimes.update([event]), clocks_agree)
        self._numbers = itertools.count(1)
        self._refused = set()
        """The marks of the writes that were reported as not applied."""
        self._applied = 0
        self._checked_at = 0.0
        self._needs_quota = cluster.world.chance("quota").random() < 0.3

    def check(self):
        log, codec = self.cluster.ghost, self.cluster.codec
        while self._applied < len(log.order):
            data, context = log.change(self._applied)
            self._applied += 1
            change = codec.decode_change(data[HEAD_BYTES:])
            try:
                self._model.apply(change, context, self._checked_at, self.now)
            except BrokenError as error:
                self.cluster.violated(error)
        self._checked_at = self.now
        if marks := self._refused & self._model.outcomes.keys():
            self.broken(RULE, f"the writes {sorted(map(str, marks))} were refused, but applied")

    async def use(self, process, number, rng):
        if self._needs_quota:
            await process.store.change(SetQuota(SMALL_QUOTA_BYTES))
            self._needs_quota = False
        burst = rng.choice((1, 2, 4))  # a remote client batches concurrent calls
        await asyncio.gather(*(self._call(process, rng) for _ in range(burst)))

    async def _call(self, process, rng):
        name = rng.choice(list(CACHES))
        calls = self._get, self._set, self._add, self._increment, self._touch, self._delete
        [call] = rng.choices((*calls, self._clear), (25, 25, 20, 15, 8, 5, 2))
        try:
            await call(process.store.cache(name, **CACHES[name]), name, rng)
        except ConsensusError as error:
            self.count(process, type(error).__name__)
        else:
            self.count(process, f"cache {call.__name__[1:]}")

    def _unique_value(self):
        return b"%d" % next(self._numbers)

    async def _written(self, request, *marks):
        """Return the result of a write, and the outcome that the model has for its last mark."""
        try:
            result = await request
        except ConsensusError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                self._refused.update(marks)
            raise
        self.check()
        if not self._model.outcomes.keys() >= set(marks):
            self.broken(RULE, f"the acknowledged write {marks} is not in the log")
        return result, *self._model.outcomes.get(marks[-1], (None, False))

    def _expect(self, call, result, expected):
        if result != expected:
            self.broken(RULE, f"{call} returned {result} instead of {expected}")

    async def _set(self, cache, name, rng):
        entries = {key: self._unique_value() for key in rng.sample(KEYS, rng.choice((1, 1, 2)))}
        request = cache.set(entries, ttl=rng.choice(TTLS), timeout=rng.choice((0.3, None)))
        await self._written(request, *entries.values())

    async def _delete(self, cache, name, rng):
        value = self._unique_value()
        await self._written(cache.set({rng.choice(KEYS): value}, ttl=0), value)

    async def _add(self, cache, name, rng):
        key, value = rng.choice(KEYS), self._unique_value()
        result, _, found = await self._written(cache.add(key, value, ttl=rng.choice(TTLS)), value)
        self._expect(f"add of {name + b'/' + key}", result, not found)

    async def _increment(self, cache, name, rng):
        key, amount = rng.choice(KEYS), self._unique_value()
        request = cache.increment(key, int(amount), timeout=rng.choice((0.3, None)))
        result, total, _ = await self._written(request, amount)
        self._expect(f"increment of {name + b'/' + key}", result, total and int(total))

    async def _touch(self, cache, name, rng):
        key, ttl = rng.choice(KEYS), rng.choice((0.3, 2.0)) + next(self._numbers) / 2**20
        result, _, found = await self._written(cache.touch(key, ttl=ttl), ttl)
        self._expect(f"touch of {name + b'/' + key}", result, found)

    def _current_version(self):
        self.check()
        return len(self._model.versions) - 1

    async def _get(self, cache, name, rng):
        """Check that each result was the key's value, and unexpired, at a time during the call."""
        keys, first = rng.sample(KEYS, rng.choice((1, 3))), self._current_version()
        time = min(self._model.time, WALL_START + self.now)  # either clock may decide
        found = await cache.get(keys)
        self.check()
        for key in keys:
            entries = [each.get((name, key)) for each in self._model.versions[first:]]
            values = {e and e.value for e in entries if e is None or not e.has_expired(time)}
            if found.get(key) not in values:
                self._expect(
                    f"get of {name + b'/' + key}", found.get(key), sorted(map(str, values))
                )

    async def _clear(self, cache, name, rng):
        first = self._current_version()
        await cache.clear()
        self.check()
        for (own, key), entry in self._model.entries.items():
            if own == name and entry.version <= first:
                self.broken(RULE, f"clear left the earlier entry {name + b'/' + key}")
