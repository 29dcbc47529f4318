"""The log and the status report what is wrong with an outbox, and nothing else."""

import asyncio
import itertools
import logging
from dataclasses import dataclass

import pytest

from clusterconsensus import Machine, Refusal, outbox
from clusterconsensus.monitoring.class_health import stuck_work
from clusterconsensus.runtime.duties import outbox_dispatcher
from tests.runtime.duties.outbox_world import Charge, Shop, pay, simulate


def records(caplog, level):
    return [
        each for each in caplog.records if each.levelno == level and "outbox" in each.getMessage()
    ]


def findings(members, name="a"):
    return list(stuck_work(members[name].status()))


async def pay_slowly(key, item):
    await asyncio.sleep(0.3)
    return "paid"


@pytest.mark.essential
def test_method_that_has_raised_is_a_finding_of_each_member_until_its_restart():
    async def charge(key, item):
        return key

    async def scenario(members):
        for key in ("raise", "paid"):
            await members["a"].call(Shop.order, key)
        await asyncio.sleep(0.5)
        for name in "ab":
            [text] = findings(members, name)
            assert "the outbox unpaid has lost results, because its method charged raised" in text
        found = members.statistics()
        assert (found.performed, found.oldest_seconds, found.problem) == (1, 0, "")
        await members.stop("b")
        await members.start("b")
        await members.results("b")
        assert findings(members, "b") == []

    simulate(scenario, charge, names="ab")


def test_method_that_has_raised_does_not_hide_a_failing_item():
    async def charge(key, item):
        if key == "failing":
            raise ConnectionError
        return "raise"

    async def scenario(members):
        for key in ("first", "failing"):
            await members["a"].call(Shop.order, key)
            await asyncio.sleep(0.5)
        found = members.statistics()
        assert found.oldest == "'failing'"
        assert found.problem == "its last attempt raised ConnectionError"

    simulate(scenario, charge)


class Accounts(Machine):
    unpaid: dict[int, str] = {}  # noqa: RUF012

    def create(self, password: str) -> None:
        self.unpaid[1] = password

    @outbox("unpaid")
    def charged(self, key: int, password: str, token: str) -> None:
        raise Refusal("the account was deleted")


def test_refusal_of_the_method_is_logged_without_the_item_or_its_result(caplog):
    secrets = ["the password", "the token"]

    async def create(key, item):
        return secrets[1]

    async def scenario(members):
        await members["a"].call(Accounts.create, secrets[0])
        await asyncio.sleep(0.5)
        assert findings(members) == []

    simulate(scenario, create, kind=Accounts)
    assert "the account was deleted" in caplog.text
    assert not [each for each in secrets if each in caplog.text]


@dataclass
class Customer:
    mails: int = 0


@dataclass
class Mail:
    customer: Customer


class Mailer(Machine):
    customer: Customer = Customer()
    unpaid: dict[int, Mail] = {}  # noqa: RUF012

    def write(self, count: int) -> None:
        self.unpaid.update((number, Mail(self.customer)) for number in range(count))

    @outbox("unpaid")
    def charged(self, key: int, mail: Mail, result: str) -> None:
        self.customer.mails += 1


@pytest.mark.essential
def test_items_that_share_a_record_cause_a_warning_and_count_once(caplog):
    async def scenario(members):
        await members["a"].call(Mailer.write, 4)
        await asyncio.sleep(1)
        found = members.statistics()
        assert len(members.requests) > 4
        assert (found.pending, found.performed, found.failures) == (0, 4, 0)

    simulate(scenario, kind=Mailer)
    [warning] = records(caplog, logging.WARNING)
    assert "the outbox unpaid" in warning.getMessage()
    assert "a record that it shares" in warning.getMessage()


@pytest.mark.essential
@pytest.mark.parametrize("is_replaced", [True, False])
def test_busy_key_whose_attempts_succeed_is_neither_old_nor_paused(is_replaced, caplog):
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        for cents in range(2, 22):
            await asyncio.sleep(0.1)
            change = (Shop.order, "x", cents) if is_replaced else (Shop.add_fee, "x")
            await members["a"].call(*change)
            assert members.statistics().oldest_seconds < 0.4
        assert len(members.requests) >= 6
        await asyncio.sleep(0.7)
        assert await members.results() == [("x", 21, "paid")]
        assert (members.statistics().performed, members.statistics().failures) == (1, 0)

    simulate(scenario, pay_slowly)
    assert len(records(caplog, logging.WARNING)) == (0 if is_replaced else 1)


def test_result_that_is_recorded_during_a_clean_stop_counts_as_performed():
    async def scenario(members):
        member = members["a"]
        await member.call(Shop.order, "x")
        await asyncio.sleep(0.1)
        await asyncio.gather(*(member.client_access.close_outboxes() for _ in range(2)))
        assert members.statistics().performed == 1

    simulate(scenario, pay_slowly)


@pytest.mark.essential
def test_stuck_item_logs_one_error_beside_other_failures(caplog, monkeypatch):
    monkeypatch.setattr(outbox_dispatcher, "WARNING_SECONDS", 2.0)
    kinds = itertools.cycle([KeyError, IndexError])

    async def charge(key, item: Charge):
        if key == "bad":
            raise next(kinds)("the bug")
        raise TimeoutError

    async def scenario(members):
        async def charge_or_pay(key, item):
            is_retry = key != "bad" and members.keys().count(key) > 1
            return await (pay if is_retry else charge)(key, item)

        members.function = charge_or_pay
        for key in ("early", "bad", "late"):
            await members["a"].call(Shop.order, key)
        await asyncio.sleep(6.5)
        [error] = records(caplog, logging.ERROR)
        assert "keeps failing at 'bad'" in error.getMessage()
        assert error.exc_info[1].args == ("the bug",)
        assert members.keys().count("bad") == 6

    simulate(scenario)


def test_key_that_is_stuck_again_after_a_success_logs_another_error(caplog, monkeypatch):
    monkeypatch.setattr(outbox_dispatcher, "WARNING_SECONDS", 0.5)

    async def scenario(members):
        async def charge(key, item):
            if len(members.requests) != 3:
                raise OSError
            await members["a"].call(Shop.order, key, 2)
            return "paid"

        members.function = charge
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(3)

    simulate(scenario)
    assert len(records(caplog, logging.ERROR)) == 2


@pytest.mark.essential
@pytest.mark.parametrize("result", ["paid", 5], ids=["running", "unrecordable"])
def test_dropped_result_of_a_removed_item_causes_a_warning(result, caplog):
    async def charge(key, item):
        await asyncio.sleep(0.3 if result == "paid" else 0)
        return result

    async def scenario(members):
        await members["a"].call(Shop.order, "order-17")
        await asyncio.sleep(0.1)
        await members["a"].call(Shop.cancel, "order-17")
        await asyncio.sleep(1)

    simulate(scenario, charge)
    assert caplog.text.count("has performed 'order-17', and dropped its result") == 1


def test_item_that_another_result_has_removed_causes_no_warning(caplog):
    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.1)
        await members["a"].call(Shop.charged, "x", Charge(1), "from a former master")
        await asyncio.sleep(1)
        assert (members.keys(), len(await members.results())) == (["x"], 1)

    simulate(scenario, pay_slowly)
    assert not records(caplog, logging.WARNING)


@pytest.mark.essential
def test_consecutive_failures_count_from_the_first_attempt_until_a_result():
    async def fail(key, item):
        raise OSError

    async def scenario(members):
        await members["a"].call(Shop.order, "x")
        await asyncio.sleep(0.15)
        assert members.statistics().consecutive_failures == 1
        members.function = pay
        await asyncio.sleep(0.5)
        found = members.statistics()
        assert (found.failures, found.consecutive_failures) == (1, 0)

    simulate(scenario, fail)
