"""Each check of the application fails for the violations that it is meant to find."""

from copy import deepcopy

import pytest

from tests.system.application import checks
from tests.system.application.records import (
    HOSTS,
    MEMBERS,
    PRICES,
    PRIVATE,
    Attempt,
    Call,
    Fault,
    Listing,
    Purchase,
    Records,
    Report,
    Rest,
    Result,
    Watch,
)

CARD = PRIVATE + "4242"
ADDRESS = PRIVATE + "street"
GAP = "the list is incomplete: this member has no history after entry:{} up to entry:{}: lost"
RAISED = "a: the outbox unshipped cannot record results, because its method shipped"
SILENT = "b has not answered the master for 4 s"


def summary(placed):
    return {"tenant": "ada", "placed": placed, "cents": placed * PRICES[1], "paid": min(placed, 1)}


def right_records():
    """Return a run in which ada buys one order at time 1, and lets a second one expire."""
    carts = [
        {"reference": name, "product": 1, "card": CARD, "address": ADDRESS, "hold_seconds": 3}
        for name in ("first", "second")
    ]
    steps = [["confirmed", "paid", "shipped", "booked"], ["expired"]]
    orders = {
        f"ada-{number}": {"tenant": "ada", "cart": cart, "cents": 1990, "points": 0, "steps": own}
        for number, cart, own in zip((1, 2), carts, steps, strict=True)
    }
    calls = [
        {"entry": 1, "method": "place", "arguments": ["ada", carts[0]], "result": "ada-1"},
        {"entry": 2, "method": "confirm", "arguments": ["ada-1"], "result": None},
        {"entry": 3, "method": "place", "arguments": ["ada", carts[1]], "result": "ada-2"},
        {"entry": 4, "method": "confirm", "arguments": ["ada-2"], "exception": "Expired"},
    ]
    level = {"threads": 10, "files": 20, "database connections": 0}
    return Records(
        purchases=[
            Purchase("a", "ada", carts[0], Call(1, 2, "done"), "ada-1", Call(2, 3, "done")),
            Purchase("b", "ada", carts[1], Call(4, 5, "done"), "ada-2", Call(8, 9, "refused")),
        ],
        watches=[Watch("watch", "ada", [Result(3, summary(1)), Result(4, summary(2))])],
        attempts=[
            Attempt(3, "/charges", "ada-1", {"card": CARD, "cents": 1990}, 503),
            Attempt(4, "/charges", "ada-1", {"card": CARD, "cents": 1990}, 200),
            Attempt(9, "/parcels", "ada-1", {"address": ADDRESS}, 200),
            Attempt(11, "/parcels", "ada-1", {"address": ADDRESS}, 200),
        ],
        faults=[Fault("kill", "b", 10, 20), Fault("bug", "", 30, 50), Fault("deploy", "", 40, 50)],
        findings=[Report("a", 15, 15, SILENT), Report("a", 35, 35, f"{RAISED} raised")],
        rests=[Rest("kill", 60, {"ada": summary(2)}, {"watch": summary(2)}, {"a": dict(level)})],
        levels={"a": level},
        orders=dict.fromkeys(HOSTS, orders),
        bookings={"ada-1": 1990},
        shipments={"ada-1": ADDRESS},
        histories={
            "a": Listing(0, calls, ""),
            "b": Listing(3, calls[:1] + calls[3:], GAP.format(1, 3)),
            "c": Listing(0, deepcopy(calls), ""),
        },
        selection=Listing(0, list(calls), ""),
        prices_put_back=dict(PRICES),
        events=[Report("a", 35, 35, f"{RAISED} failed: KeyError")],
        logs={"a.log": "placed ada-1"},
    )


def order(records, key="ada-1"):
    return records.orders["a"][key]


def change(target, **values):
    vars(target).update(values)


def list_everywhere(records, edit):
    calls = edit(records.histories["a"].calls)
    records.histories = {name: Listing(0, calls, "") for name in MEMBERS}


def resources(records):
    return records.rests[0].resources["a"]


VIOLATIONS = {
    checks.calls_are_applied_once: {
        "c has other orders": lambda run: run.orders.update(c={}),
        "first was placed 0": lambda run: run.orders["a"].pop("ada-1"),
        "first was placed 2": lambda run: run.orders["a"].update({"ada-3": order(run)}),
        "its call is not applied": lambda run: change(
            run.purchases[0].place, outcome="not applied"
        ),
        "no customer has placed second": lambda run: run.purchases.pop(),
        "its customer has ordered": lambda run: order(run).update(cents=199_000),
        "has 19 points": lambda run: order(run).update(points=19),
        "has 0 points": lambda run: change(run.purchases[0].place, began=51, ended=52),
        "was confirmed 2": lambda run: order(run)["steps"].append("confirmed"),
        "has expired early": lambda run: change(run.purchases[1].confirm, ended=6),
    },
    checks.items_are_recorded_once: {
        "'paid', 'shipped', 'booked', 'paid'": lambda run: order(run)["steps"].append("paid"),
        "'paid', 'booked'] instead": lambda run: order(run)["steps"].remove("shipped"),
        "[] instead of ['expired']": lambda run: order(run, "ada-2")["steps"].clear(),
        "the booking ada-1 is None": lambda run: run.bookings.clear(),
        "the shipment ada-2": lambda run: run.shipments.update({"ada-2": ADDRESS}),
        "the provider's request": lambda run: run.attempts.pop(1),
    },
    checks.actions_repeat_only_after_a_lost_master: {
        "repeated for ada-1 during ['stop']": lambda run: change(run.faults[0], kind="stop"),
        "repeated for ada-1 during []": lambda run: change(run.faults[0], began=12),
    },
    checks.watches_are_right: {
        "foreign": lambda run: run.watches[0].results[0].summary.update(tenant="bob"),
        "stale": lambda run: change(run.watches[0].results[0], asked=6),
        "went back": lambda run: run.watches[0].results.reverse(),
        "never true": lambda run: run.watches[0].results[0].summary.update(cents=1),
        "stays at": lambda run: run.rests[0].shown.update(watch=summary(1)),
    },
    checks.history_equals_the_calls: {
        "b has status 0": lambda run: change(run.histories["b"], status=0),
        "c has status 2": lambda run: change(run.histories["c"], status=2),
        "c has other calls": lambda run: run.histories["c"].calls[0].update(result="ada-9"),
        "c lacks entry 4": lambda run: run.histories["c"].calls.pop(),
        "b lacks entry 3": lambda run: change(run.histories["b"], messages=GAP.format(1, 2)),
        "for ada-1 is None": lambda run: list_everywhere(run, lambda calls: calls[1:]),
        "for ada-1 is [[": lambda run: list_everywhere(run, lambda calls: calls[:1] + calls),
        "of ada-2 are []": lambda run: list_everywhere(run, lambda calls: calls[:3]),
    },
    checks.history_selects_methods: {"0 of 4": lambda run: run.selection.calls.clear()},
    checks.history_puts_back_the_same_values: {
        "199000": lambda run: run.prices_put_back.update({1: 199_000})
    },
    checks.findings_are_explained: {
        "during calm": lambda run: run.findings.append(Report("a", 25, 25, SILENT)),
        "during kill c": lambda run: change(run.faults[0], host="c"),
        "diverged": lambda run: run.findings.append(Report("a", 15, 15, "b: had diverged")),
    },
    checks.events_are_explained: {
        "during calm": lambda run: change(run.events[0], began=55, ended=55),
        "during kill b": lambda run: run.events.append(Report("a", 15, 15, "unhandled: OSError")),
    },
    checks.bug_is_reported: {
        "no finding": lambda run: run.findings.pop(),
        "no Sentry event": lambda run: run.events.pop(),
    },
    checks.logs_have_no_data_of_items: {
        CARD: lambda run: run.logs.update({"b.log": f"will retry Charge(card={CARD!r})"})
    },
    checks.resources_return_to_their_level: {
        "11 threads": lambda run: resources(run).update(threads=11),
        "21 files": lambda run: resources(run).update(files=21),
        "1 database connections": lambda run: resources(run).update({"database connections": 1}),
    },
}
"""For each check: a part of a violation's text, and the edit of the records that causes it."""


def test_right_records_have_no_violation():
    assert checks.violations(right_records()) == {}


@pytest.mark.parametrize("check", checks.CHECKS)
def test_check_reports_each_of_its_violations(check):
    for expected, edit in VIOLATIONS[check].items():
        records = right_records()
        edit(records)
        assert expected in "\n".join(checks.violations(records).get(check.__name__, []))
