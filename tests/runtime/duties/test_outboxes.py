"""The master performs the items of an outbox, in virtual time."""

import asyncio
import logging
import tracemalloc
from collections import Counter
from itertools import pairwise

import pytest

from clusterconsensus import Machine, OverloadedError, ParticipantClosedError, outbox
from clusterconsensus.runtime.duties.outbox_handler import MAX_ITEMS
from tests.runtime.duties.outbox_world import Charge, Shop, pay, simulate
from tests.support.patience import until
from tests.support.virtual_time import now


def taking(seconds):
    async def charge(key, item):
        await asyncio.sleep(seconds)
        return "paid"

    return charge


async def fail(key, charge):
    raise OSError("the secret service is down")


def logged(caplog):
    return [each.getMessage() for each in caplog.records if "the outbox" in each.getMessage()]


def pauses(members):
    return [after.at - before.at for before, after in pairwise(members.requests)]


@pytest.mark.essential
def test_only_the_master_performs_an_item_promptly_and_its_result_is_recorded_once():
    async def scenario(members):
        for number in range(3):
            await asyncio.sleep(0.33)
            began = now()
            await members["b"].call(Shop.order, str(number), 5)
            await asyncio.sleep(0.1)
            assert members.requests[number].at - began < 0.1
        before = members["a"].status().last_sequence
        await asyncio.sleep(1)
        assert members["a"].status().last_sequence == before
        assert await members.results("c") == [(key, 5, "paid") for key in "012"]
        assert [each.member for each in members.requests] == ["a"] * 3
        found = members.statistics()
        assert (found.pending, found.performed, found.failures, found.oldest) == (0, 3, 0, "")
        assert members.statistics("b").performed == 0

    simulate(scenario, names="abc")


def test_slow_and_failing_items_do_not_hold_up_the_others():
    async def charge(key, item):
        if key == "hanging":
            await asyncio.Event().wait()
        return await (fail if key.startswith("failing") else pay)(key, item)

    async def scenario(members):
        for key in ("hanging", "failing 1", "failing 2", "failing 3"):
            await members["a"].call(Shop.order, key)
        await members["a"].call(Shop.order_many, 20)
        await asyncio.sleep(0.5)
        assert len(await members.results()) == 20
        found = members.statistics()
        assert (found.pending, found.oldest) == (4, "'hanging'")
        assert found.problem == "its attempt has not ended"

    simulate(scenario, charge, concurrency=2)


def test_retried_item_names_its_last_failure_during_the_next_attempt(caplog):
    async def charge(key, item):
        await asyncio.sleep(25)
        await fail(key, item)

    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(65)  # the third attempt is running
        assert members.statistics().problem == "its last attempt raised OSError"
        assert logged(caplog)[-1].endswith("is stuck at 'x': its last attempt raised OSError")

    simulate(scenario, charge)


@pytest.mark.slow
def test_retry_that_is_overdue_replaces_the_last_failure():
    attempts = iter([fail, taking(1000)])

    async def charge(key, item):
        return await next(attempts)(key, item)

    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(59)
        assert members.statistics().problem == "its last attempt raised OSError"
        await asyncio.sleep(2)
        assert members.statistics().problem == "its attempt has not ended"

    simulate(scenario, charge)


def test_concurrency_limits_the_running_items_and_a_moving_backlog_is_not_old():
    async def scenario(members):
        await members["a"].call(Shop.order_many, 12)
        await asyncio.sleep(2.5)
        assert len(members.requests) == 9
        assert 0 < members.statistics().oldest_seconds < 1

    simulate(scenario, taking(1), concurrency=3)


@pytest.mark.slow
def test_failing_item_backs_off_warns_and_recovers(caplog):
    async def scenario(members):
        await members["a"].call(Shop.order, "x\n")
        await asyncio.sleep(175)
        expected = [min(0.2 * 2**number, 60) for number in range(10)]
        assert pauses(members) == pytest.approx(expected, abs=0.07)
        found = members.statistics()
        assert (found.failures, found.oldest) == (11, r"'x\n'")
        assert found.problem == "its last attempt raised OSError"
        assert found.oldest_seconds == pytest.approx(175, abs=0.1)
        members.function = pay
        await asyncio.sleep(60)
        assert await members.results() == [("x\n", 1, "paid")]
        assert members.statistics().oldest_seconds == 0

    simulate(scenario, fail)
    assert Counter(each.partition(" 'x")[0] for each in logged(caplog)) == {
        "a: the outbox unpaid will retry": 3,
        "a: the outbox unpaid is stuck at": 3,
        "a: the outbox unpaid keeps failing at": 1,
    }
    assert "OSError: the secret service is down" in caplog.text


@pytest.mark.parametrize("kind", [asyncio.CancelledError, SystemExit, OverloadedError])
def test_any_exception_of_an_async_function_is_retried(kind):
    async def scenario(members):
        async def charge(key, item):
            members.function = pay
            raise kind("once")

        members.function = charge
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.5)
        assert (members.keys(), members.statistics().failures) == (["x", "x"], 1)
        assert len(await members.results()) == 1

    simulate(scenario)


def test_result_for_a_replaced_or_removed_item_is_discarded():
    async def scenario(members):
        await members["a"].call(Shop.order, "replaced", 1)
        await members["a"].call(Shop.order, "removed", 1)
        await asyncio.sleep(0.2)
        await members["a"].call(Shop.order, "replaced", 2)
        await members["a"].call(Shop.cancel, "removed")
        await asyncio.sleep(1)
        assert await members.results() == [("replaced", 2, "paid")]
        assert members.keys() == ["replaced", "removed", "replaced"]
        assert members.statistics().performed == 1

    simulate(scenario, taking(0.5))


def test_result_for_an_item_that_has_changed_in_place_is_discarded():
    async def charge(key, item):
        await asyncio.sleep(0.3)
        return f"paid {item.cents}"

    async def scenario(members):
        await members["a"].call(Shop.order, "x", 1)
        await asyncio.sleep(0.2)
        await members["a"].call(Shop.add_fee, "x")
        await asyncio.sleep(1)
        assert await members.results() == [("x", 2, "paid 2")]

    simulate(scenario, charge)


def test_key_that_is_removed_and_added_again_has_one_attempt_at_a_time():
    async def scenario(members):
        for cents in (1, 2):
            await members["a"].call(Shop.order, "x", cents)
            await asyncio.sleep(0.2)
            await members["a"].call(Shop.cancel, "x")
            await asyncio.sleep(0.2)
        assert members.keys() == ["x"]
        assert members.statistics().problem == "its attempt has not ended"

    simulate(scenario, taking(1))


@pytest.mark.parametrize("wrong", [0, "not a number"])
def test_item_that_a_call_corrects_does_not_wait_for_the_end_of_its_pause(wrong):
    async def charge(key, item):
        return await (pay if item.cents else fail)(key, item)

    async def scenario(members):
        await members["a"].call(Shop.order, "unchanged", 0)
        await members["a"].call(Shop.order, "x", wrong)
        await asyncio.sleep(7)  # a pause of 6.4 s has begun
        await members["a"].call(Shop.order, "x", 2)
        await asyncio.sleep(1.2)
        assert await members.results() == [("x", 2, "paid")]
        assert members.keys().count("unchanged") == 6

    simulate(scenario, charge)


def test_failing_item_that_keeps_changing_is_tried_at_most_once_a_second():
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(2)
        for _ in range(30):
            await members["a"].call(Shop.add_fee, "x")
            await asyncio.sleep(0.1)
        assert min(pauses(members)[3:]) >= 1

    simulate(scenario, fail)


def test_function_may_change_its_copy_of_the_item():
    async def charge(key, item):
        item.cents = 99
        return "paid"

    async def scenario(members):
        await members["a"].call(Shop.order, "x", 1)
        await asyncio.sleep(0.2)
        assert await members.results() == [("x", 1, "paid")]

    simulate(scenario, charge)


def test_item_that_its_method_adds_again_is_paused():
    async def decline(key, item):
        return "failed"

    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(2)
        assert members.statistics().problem == "its method has added it again"
        await asyncio.sleep(2)
        assert pauses(members) == pytest.approx([0.2, 0.4, 0.8, 1.6], abs=0.07)
        assert members.statistics().pending == 0

    simulate(scenario, decline)


@pytest.mark.slow
def test_key_that_other_calls_keep_adding_is_neither_paused_nor_old():
    async def scenario(members):
        async def charge(key, item):
            # This call follows the result in the same log entry.
            orders.append(asyncio.create_task(members["a"].call(Shop.order, key)))
            return "paid"

        orders = []
        members.function = charge
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(1)
        members.function = pay
        assert len(members.requests) > 8
        assert members.statistics().oldest_seconds < 0.1
        await asyncio.gather(*orders)

    simulate(scenario)


def test_method_that_raises_is_logged_and_its_action_is_not_repeated(caplog):
    async def charge(key, item):
        return "raise"

    async def scenario(members):
        await members["a"].call(Shop.order_many, 2)
        await asyncio.sleep(1)
        assert (members.keys(), members.statistics().pending) == (["0", "1"], 0)

    simulate(scenario, charge)
    errors = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert len([each for each in errors if "but its method charged failed" in each]) == 2


@pytest.mark.parametrize("result", [None, object(), "x" * 70_000], ids=["none", "object", "large"])
def test_result_that_cannot_be_recorded_is_reported_and_its_action_is_not_repeated(result, caplog):
    async def charge(key, item):
        return result if item.cents == 1 else "paid"

    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(1)
        assert members.keys() == ["x"]
        assert "wrong type or is too large" in members.statistics().problem
        await members["a"].call(Shop.order, "x", 2)
        await asyncio.sleep(1)
        assert await members.results() == [("x", 2, "paid")]

    simulate(scenario, charge)
    [message] = logged(caplog)
    assert "has performed 'x', but cannot record its result" in message
    assert "retry" not in message


def test_item_that_no_call_could_record_is_not_performed(caplog):
    async def scenario(members):
        await members["a"].call(Shop.order, "x", "not a number")
        await asyncio.sleep(1)
        assert not members.requests
        assert "no call could record it" in members.statistics().problem
        await members["a"].call(Shop.cancel, "x")

    simulate(scenario)
    assert "cannot perform 'x'" in logged(caplog)[0]


def test_refused_submission_of_a_result_does_not_repeat_the_action(monkeypatch):
    def refuse(*arguments):
        raise OverloadedError("too many changes")

    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        with monkeypatch.context() as patch:
            patch.setattr(members["a"]._driver.submits, "submit", refuse)
            await asyncio.sleep(1)
        assert "OverloadedError" in members.statistics().problem
        await asyncio.sleep(1)
        assert (members.keys(), len(await members.results())) == (["x"], 1)

    simulate(scenario)


def test_master_that_is_elected_again_still_has_its_unrecorded_result():
    async def charge(key, item):
        return None

    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        for name in "ba":
            await asyncio.sleep(0.3)
            await members["a"].transfer_master(name)
        await asyncio.sleep(1)
        assert [each.member for each in members.requests] == ["a", "b"]

    simulate(scenario, charge, names="ab")


@pytest.mark.parametrize("event", ["stop", "transfer"])
def test_attempt_does_not_begin_if_its_master_resigns_during_the_read(event, monkeypatch):
    async def scenario(members):
        async def slow_read(query):
            await read(query)
            await asyncio.sleep(0.5)

        read = members["a"].read
        monkeypatch.setattr(members["a"], "read", slow_read)
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.1)
        await (members.stop("a") if event == "stop" else members["a"].transfer_master("b"))
        await asyncio.sleep(1)
        assert "a" not in [each.member for each in members.requests]
        assert len(await members.results("b")) == 1

    simulate(scenario, taking(0.7), names="abc")


def test_master_without_a_handler_names_the_item_that_waits():
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(1)
        found = members.statistics()
        assert (found.pending, found.has_handler, found.oldest) == (1, False, "'x'")
        assert found.problem == "the master has no handler"
        assert found.oldest_seconds == pytest.approx(1, abs=0.1)
        assert (members.statistics("b").pending, members.statistics("b").oldest_seconds) == (1, 0)

    simulate(scenario, names="ab", has_handler=False)


@pytest.mark.essential
def test_partitioned_master_begins_nothing_and_its_late_result_has_no_effect():
    async def scenario(members):
        await members["a"].call(Shop.order_many, 2)
        await asyncio.sleep(0.1)
        members.isolate("a")
        await asyncio.sleep(8)
        members.network.cuts.clear()
        await asyncio.sleep(3)
        assert [each.key for each in members.requests if each.member == "a"] == ["0"]
        assert sorted(members.keys()) == ["0", "0", "1"]
        assert await members.results() == [("0", 1, "paid"), ("1", 1, "paid")]

    simulate(scenario, taking(0.2), names="abc", concurrency=1)


def test_master_without_a_majority_does_not_begin_an_attempt_that_is_due():
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.1)
        members.isolate("a")
        await asyncio.sleep(0.4)
        assert members["a"].is_master
        assert members.keys() == ["x"]

    simulate(scenario, fail, names="ab")


@pytest.mark.essential
@pytest.mark.parametrize("names", ["a", "abc"])
def test_clean_stop_records_what_ends_in_time_and_begins_nothing(names):
    cancelled = []

    async def charge(key, item):
        try:
            await asyncio.sleep({"0": 3.049, "1": 1000}[key])  # 1 ms before the limit
        except asyncio.CancelledError:
            cancelled.append(key)
            raise
        return "paid"

    async def scenario(members):
        await members["a"].call(Shop.order_many, 3)
        await asyncio.sleep(0.06)
        await asyncio.sleep(members.requests[0].at + 0.05 - now())
        members.function = pay
        began = now()
        await members.stop("a")
        assert now() - began < 3.6
        assert [each.key for each in members.requests if each.member == "a"] == ["0", "1"]
        await members.start("a")
        await asyncio.sleep(2)
        assert members.keys() == ["0", "1", "1", "2"]
        assert [key for key, _, _ in await members.results()] == ["0", "1", "2"]

    simulate(scenario, charge, names=names, concurrency=2)
    assert cancelled == ["1"]


def test_function_may_use_its_member_during_a_clean_stop():
    async def scenario(members):
        async def charge(key, item):
            await asyncio.sleep(1)
            await member.call(Shop.order, "next")
            return str(await member.read(lambda shop: len(shop.unpaid)))

        member = members["a"]
        members.function = charge
        await member.call(Shop.order, "x")
        await asyncio.sleep(0.1)
        await members.stop("a")
        assert members.keys() == ["x"]
        assert member.state.results == [("x", 1, "2")]
        with pytest.raises(ParticipantClosedError):
            await member.call(Shop.order, "late")

    simulate(scenario)


def test_idle_member_stops_at_once():
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.1)
        began = now()
        await members.stop("a")
        assert now() - began < 0.1

    simulate(scenario, fail)


class Old(Machine):
    unpaid: dict[str, Charge] = {"x": Charge(1)}  # noqa: RUF012
    results: list[str] = []  # noqa: RUF012


def with_outbox(since_version):
    class New(Old, version=2):
        @outbox("unpaid", since_version=since_version)
        def charged(self, key: str, charge: Charge, result: str) -> None:
            self.results.append(key)

    return New


@pytest.mark.parametrize(
    ("since_version", "early", "problem"),
    [
        pytest.param(2, [], "version 2 of the class is not in force", marks=pytest.mark.essential),
        pytest.param(1, ["x"], "rejected", marks=pytest.mark.slow),
    ],
)
def test_outbox_that_a_deploy_adds_performs_its_item_once(since_version, early, problem):
    async def scenario(members):
        for name in "abc":
            await members.stop(name)
            await members.start(name, with_outbox(since_version))
            await asyncio.sleep(1)
            if name == "a":
                await members["a"].transfer_master("a")
                await asyncio.sleep(2)
                assert members.keys() == early
                assert problem in members.statistics().problem
        await asyncio.sleep(10)
        assert (members.keys(), await members.results("c")) == (["x"], ["x"])
        assert [each.status().divergences for each in members.running.values()] == [0, 0, 0]

    simulate(scenario, names="abc", kind=Old, has_handler=False)


@pytest.mark.slow
def test_work_and_memory_do_not_grow_with_a_backlog_of_100_000_items():
    async def scenario(members):
        await members["a"].call(Shop.order_many, 100_000)
        await members["a"].snapshot()
        tracemalloc.start()
        try:
            await asyncio.sleep(2)
            traces = tracemalloc.take_snapshot()
        finally:
            tracemalloc.stop()
        own = traces.filter_traces([tracemalloc.Filter(True, "*/clusterconsensus/participant/*")])
        assert sum(each.size for each in own.traces) < 1_000_000
        assert len(asyncio.all_tasks()) < 40
        attempts = Counter(members.keys())
        assert len(attempts) == MAX_ITEMS
        assert max(attempts.values()) <= 5
        assert members.statistics().pending == 100_000
        members.function = pay
        await until(lambda: len(members["a"].state.results) > 3 * MAX_ITEMS)

    simulate(scenario, fail)
