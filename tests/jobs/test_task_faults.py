"""Callers and workers of tasks that die, or freeze and return, before or after any of their writes.

Each revision of the store is checked, so a broken rule is found even if a later write hides it.
"""

import asyncio
import contextlib
import json
import random
import re
from collections import defaultdict

import pytest

from clusterconsensus import ConsensusError, ParticipantClosedError
from clusterconsensus.jobs import Jobs, PermanentError, RetryLater, current_task
from clusterconsensus.store import Range
from tests.store.virtual import run, stop

FINAL = {"SUCCESSFUL", "FAILED", "CANCELLED"}
KINDS = ["plain", "flaky", "later", "broken", "patient"]


class Trial:
    def __init__(self, cluster, seed):
        self.cluster, self.rng = cluster, random.Random(seed)
        self.has_faults, self.faults = True, 0
        self.acknowledged, self.never_again = {}, set()
        self.finals, self.tokens, self.problems = {}, {}, []
        self.keys = {}
        self.asked_to_end = set()
        self.ended = set()
        self.runs = defaultdict(int)
        apply = cluster.apply

        async def checked(change):
            try:
                return await apply(change)
            finally:
                self.check()

        cluster.apply = checked

    def read(self, kind):
        prefix = f"jobs-tasks/{kind}".encode()
        [found] = self.cluster.state.read_ranges([Range(prefix + b"/", prefix + b"0")])
        return {kv.key.rpartition(b"/")[2].decode(): kv for kv in found.kvs}

    def check(self):
        records = {id: json.loads(kv.value) for id, kv in self.read("results").items()}
        holders = [
            x["unique"] for x in records.values() if "unique" in x and "finished_at" not in x
        ]
        if len(holders) != len(set(holders)):
            self.problems.append("two unfinished tasks have one key")
        for id, record in records.items():
            if record.get("is_cancelled"):
                self.asked_to_end.add(id)
            if "finished_at" in record:
                self.ended.add(id)
            outcome = record.get("status"), record.get("return_value"), record.get("progress")
            is_final = outcome[0] in FINAL or id in self.finals
            if is_final and self.finals.setdefault(id, outcome) != outcome:
                self.problems.append(f"{self.finals[id]} has become {outcome}")
            if outcome[0] == "SUCCESSFUL" and not outcome[1] == outcome[2] == record["token"]:
                self.problems.append(f"a former try has written {outcome}")
        for id, kv in self.read("progress").items():
            if (
                records.get(id, {}).get("status") == "RUNNING"
                and int(kv.value) != records[id]["token"]
            ):
                self.problems.append("a former try has written its progress")

    def process(self):
        """Return the jobs and the task of a process, and an event that is set when it dies."""
        store, dead, awake = self.cluster.process(), asyncio.Event(), asyncio.Event()
        store.chance.seed(self.rng.random())
        change, read = store.change, store.ask_all
        awake.set()

        async def pass_point(may_fail):
            if may_fail and self.has_faults and awake.is_set() and self.rng.random() < 0.025:
                self.faults += 1
                if self.rng.random() < 0.5:
                    dead.set()
                else:
                    awake.clear()
                    asyncio.get_running_loop().call_later(self.rng.uniform(0, 6), awake.set)
            await awake.wait()
            if dead.is_set():
                await asyncio.sleep(0.1)
                raise ParticipantClosedError("killed")

        async def faulty_change(request, *, timeout=None):
            await pass_point(True)
            result = await change(request, timeout=timeout)
            await pass_point(True)
            return result

        async def faulty_read(*args, **kwargs):
            await pass_point(False)
            return await read(*args, **kwargs)

        store.change, store.ask_all = faulty_change, faulty_read
        jobs = Jobs(store, concurrency=2, grace=0)

        @jobs.task(name="t", ttl=2, backoff=0.2, max_tries=3, result_ttl=100)
        async def work(kind: str) -> int:
            task = current_task()
            token = task.internals._record.token
            if task.id in self.never_again and awake.is_set() and not self.runs[task.id]:
                self.problems.append("a cancelled task has run")
            self.runs[task.id] += 1
            task.report(token)
            with contextlib.suppress(asyncio.CancelledError):  # as a thread, which goes on
                await asyncio.sleep(3 if kind == "patient" else 0.1)
            if kind == "broken":
                raise PermanentError
            if self.runs[task.id] == 1 and kind in ("flaky", "later"):
                raise OSError if kind == "flaky" else RetryLater(0.5)
            return -1 if kind == "patient" and task.is_cancelled else token

        return jobs, work, dead

    async def serve(self):
        while True:
            jobs, _, dead = self.process()
            async with jobs:
                await dead.wait()

    async def enqueue(self, work):
        """Return a task, or None if the call is refused because a cancelled task has its key."""
        unique = self.rng.choice([None, "a", "b"])
        task = work.using(unique=unique, delay=self.rng.choice([0, 0, 1]))
        asked_before = set(self.asked_to_end)
        ended_before = set(self.ended)
        try:
            result = await task.enqueue(self.rng.choice(KINDS))
        except ConsensusError:
            raise
        except RuntimeError as error:
            refusal = re.match(
                r"nothing was enqueued, because the cancelled task (\w+)", str(error)
            )
            if not refusal:
                raise
            assert refusal[1] in self.asked_to_end - ended_before
            assert self.keys[refusal[1]] == unique
            return None
        assert result.id not in asked_before, "a call was merged into a cancelled task"
        self.acknowledged[result.id] = result
        self.keys[result.id] = unique
        return result

    async def call(self):
        _, work, dead = self.process()
        for _ in range(12):
            if dead.is_set():
                _, work, dead = self.process()
            with contextlib.suppress(ConsensusError):
                result = await self.enqueue(work)
                await asyncio.sleep(self.rng.choice([0, 0.005, 0.05, 0.5, 1]))
                if self.rng.random() < 0.4 and result is not None and await result.cancel():
                    self.never_again.add(result.id)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(x, marks=pytest.mark.slow) for x in range(3, 25))]
)
def test_each_acknowledged_task_has_one_end_and_leaves_nothing(seed, monkeypatch, caplog):
    async def main(cluster):
        trial = Trial(cluster, seed)
        workers = [asyncio.create_task(trial.serve()) for _ in range(2)]
        try:
            while not (trial.acknowledged and trial.faults):  # a round can draw no fault
                await asyncio.gather(*(trial.call() for _ in range(3)))
            await asyncio.sleep(10)
            trial.has_faults = False
            async with asyncio.timeout(600):
                while trial.read("results") or trial.read("unfinished"):  # noqa: ASYNC110
                    await asyncio.sleep(10)
        finally:
            await stop(*workers)
        assert (trial.problems, trial.faults > 0) == ([], True)
        assert trial.finals.keys() >= trial.acknowledged.keys()
        assert {trial.finals[id][0] for id in trial.never_again} == {"CANCELLED"}
        assert [trial.read(kind) for kind in ("unique", "progress", "kept")] == [{}] * 3

    caplog.set_level("CRITICAL", "clusterconsensus")
    monkeypatch.setattr("clusterconsensus.jobs.tasks.records.KEPT_SECONDS", 101)
    run(main)
