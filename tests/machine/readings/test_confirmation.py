"""A master acts on digests that differ only after a second round, which looks for caches."""

# ruff: noqa: RUF012

from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from clusterconsensus import Machine, Table
from clusterconsensus.machine.readings.earlier_state import EarlierState
from clusterconsensus.machine.readings.references import may_be_exposed
from clusterconsensus.runtime.versions.repair import digester
from clusterconsensus.runtime.versions.repair.comparison import StateComparison
from clusterconsensus.runtime.versions.repair.schedule import Depth
from tests.machine.readings.random_readings import use_short_steps
from tests.participant.helpers import STEADY, cluster, run
from tests.support.patience import until

ROWS = 300
SETTINGS = replace(STEADY, snapshot_on_close=False, apply_slice_seconds=0.0001)

remembered = {}
"""By the id of a machine, its last row."""


@dataclass
class Account:
    cents: int


class Bank(Machine):
    accounts: Table[int, Account] = {}
    payments: int = 0

    def fill(self) -> None:
        self.accounts.update({key: Account(0) for key in range(ROWS)})

    def pay(self) -> None:
        account = remembered.pop(id(self), None) or self.accounts[ROWS - 1]
        account.cents += 1
        self.payments += 1


@pytest.mark.essential
@pytest.mark.parametrize(("is_corrupt", "is_kept"), [(False, False), (False, True), (True, False)])
def test_digest_that_a_cached_row_has_changed_is_no_divergence(
    tmp_path, monkeypatch, is_corrupt, is_kept
):
    use_short_steps(monkeypatch)
    banks = {name: Bank() for name in "ab"}
    paused, verdicts, held = [], [], []
    remembered.clear()
    read, post = EarlierState.read, StateComparison._post_comparison

    def read_after_payment(state, reader):
        while paused and not state._machine.payments:
            paused.append(state._machine)
            yield
        return (yield from read(state, reader))

    def refill_cache(machine):
        if is_kept:
            remembered[id(machine)] = machine.accounts[ROWS - 1]
        held.append(may_be_exposed(machine))
        return held[-1]

    def note_verdict(comparison, current, name, rank):
        if current.depth is Depth.WHOLE:
            verdicts.append(comparison._differing_parts(current, name))
        post(comparison, current, name, rank)

    monkeypatch.setattr(EarlierState, "read", read_after_payment)
    monkeypatch.setattr(digester, "may_be_exposed", refill_cache)
    monkeypatch.setattr(StateComparison, "_post_comparison", note_verdict)

    async def main():
        async with cluster(tmp_path, settings=SETTINGS) as members:
            for name, bank in banks.items():
                await members.start(name, state=bank)
            await members["a"].init_master()
            await members["a"].add_participant(members.member("b"))
            await members["a"].call(Bank.fill)
            await until(lambda: all(bank.accounts for bank in banks.values()))
            master = next(members[name] for name in banks if members[name].is_master)
            comparison = master._driver.reconciler._comparison
            remembered[id(banks["b"])] = banks["b"].accounts[ROWS - 1]
            banks["b"].accounts[0].cents += is_corrupt
            paused.append(None)
            verdicts.clear()
            followers = list(comparison._up_to_date_followers())
            comparison._begin(comparison._local.commit, followers, Depth.WHOLE)
            await until(lambda: set(map(id, paused)) >= set(map(id, banks.values())))
            await master.call(Bank.pay)
            await until(lambda: verdicts)
            assert bool(verdicts[0]) == is_corrupt
            assert held == [is_kept, is_kept]

    run(main())
