"""Compares what the application has done with the test's records. Each check yields violations."""

import itertools
import re
from collections import Counter, defaultdict

from tests.system.application.records import (
    DECLINED_CARD,
    ISLAND,
    MEMBERS,
    PRICES,
    PRIVATE,
)


def violations(records):
    """Return all violations, by the name of their check."""
    found = {check.__name__: list(check(records)) for check in CHECKS}
    return {name: texts for name, texts in found.items() if texts}


def describe(found, limit=8):
    """Return the number of each check's violations, and its first different ones."""
    lines = []
    for name, texts in found.items():
        lines.append(f"{name}: {len(texts)} violation(s)")
        kinds = {}
        for text in texts:
            kinds.setdefault(re.sub(r"\d+", "", text), text)
        lines += [f"    {text}" for text in list(kinds.values())[:limit]]
    return "\n".join(lines)


def _final_orders(records):
    return records.orders[MEMBERS[0]]


def _purchases_and_orders(records):
    """Yield each purchase that has become an order, with the order's key and the order."""
    purchases = {each.cart["reference"]: each for each in records.purchases}
    for key, order in _final_orders(records).items():
        if purchase := purchases.get(order["cart"]["reference"]):
            yield purchase, key, order


def _number(key):
    """Return an order's position among those of its tenant, which begins with 1."""
    return int(key.rpartition("-")[2])


def _span(records, kind):
    [fault] = [each for each in records.faults if each.kind == kind]
    return fault


# -- 1. Each call is applied once, and each item is recorded once.

COUNTS = {"done": {1}, "unknown": {0, 1}, "not applied": {0}, "refused": {0}}
"""How often a call with each outcome may have taken effect."""


def calls_are_applied_once(records):
    orders = _final_orders(records)
    yield from (f"{host} has other orders" for host, own in records.orders.items() if own != orders)
    counts = Counter(order["cart"]["reference"] for order in orders.values())
    for purchase in records.purchases:
        reference, outcome = purchase.cart["reference"], purchase.place.outcome
        if (count := counts.pop(reference, 0)) not in COUNTS[outcome]:
            yield f"{reference} was placed {count} time(s), but its call is {outcome}"
    yield from (f"no customer has placed {reference}" for reference in counts)

    deploy = _span(records, "deploy")
    for purchase, key, order in _purchases_and_orders(records):
        cart = purchase.cart | {"card": purchase.cart["card"].replace(" ", "")}
        expected = (purchase.key or key, purchase.tenant, cart, PRICES[cart["product"]])
        if (key, order["tenant"], order["cart"], order["cents"]) != expected:
            yield f"{key} is {order}, but its customer has ordered {expected}"
        points = {0} if purchase.place.began < deploy.ended else set()
        if purchase.place.ended > deploy.began or purchase.place.outcome == "unknown":
            points.add(order["cents"] // 100)
        if order["points"] not in points:
            yield f"{key} has {order['points']} points, which the version of its time does not give"
        outcome = purchase.confirm.outcome if purchase.confirm else "not applied"
        if (count := order["steps"].count("confirmed")) not in COUNTS[outcome]:
            yield f"{key} was confirmed {count} time(s), but its call is {outcome}"
        if outcome == "refused" and purchase.confirm.ended < _earliest_expiry(purchase):
            yield f"{key} has expired early"


def _earliest_expiry(purchase):
    return purchase.place.began + purchase.cart["hold_seconds"]


def items_are_recorded_once(records):
    """Check each order's steps, which the timer and the outboxes add, and its outside effects."""
    end = records.rests[-1].time
    bookings, shipments, requests = {}, {}, {}
    for purchase, key, order in _purchases_and_orders(records):
        card, address = order["cart"]["card"], order["cart"]["address"]
        steps = ["confirmed"]
        if "confirmed" not in order["steps"]:
            steps = ["expired"] if _earliest_expiry(purchase) < end else []
        else:
            requests["/charges", key] = {"card": card, "cents": order["cents"]}
            steps += ["declined"] if card == DECLINED_CARD else ["paid", "booked", "shipped"]
        if "paid" in steps:
            bookings[key], shipments[key] = order["cents"], address
            requests["/parcels", key] = {"address": address}
        if sorted(order["steps"]) != sorted(steps):
            yield f"{key} has the steps {order['steps']} instead of {steps}"
    served = {(each.path, each.key): each.body for each in records.attempts if each.status != 503}
    yield from _differences("the booking", records.bookings, bookings)
    yield from _differences("the shipment", records.shipments, shipments)
    yield from _differences("the provider's request", served, requests)


def _differences(what, found, expected):
    for key in sorted(found.keys() | expected.keys()):
        if found.get(key) != expected.get(key):
            yield f"{what} {key} is {found.get(key)} instead of {expected.get(key)}"


def actions_repeat_only_after_a_lost_master(records):
    """Neither a clean stop nor an outage may repeat an action that has succeeded."""
    succeeded = {}
    for attempt in records.attempts:
        if earlier := succeeded.pop((attempt.path, attempt.key), None):
            kinds = {each.kind for each in records.faults_between(earlier.time, attempt.time)}
            # Only the master holds the result that the first release could not record.
            was_unrecorded = "bug" in kinds and attempt.body == {"address": ISLAND}
            if not (kinds & {"kill", "freeze", "stall"} or was_unrecorded):
                yield f"{attempt.path} was repeated for {attempt.key} during {sorted(kinds)}"
        if attempt.status != 503:
            succeeded[attempt.path, attempt.key] = attempt


# -- 2. No watch has a foreign, stale or backward result.


def watches_are_right(records):
    placed = defaultdict(list)
    for purchase, key, order in _purchases_and_orders(records):
        placed[order["tenant"]].append((_number(key), order["cents"], purchase.place))
    for watch in records.watches:
        own = placed[watch.tenant]
        newest = {"placed": 0, "paid": 0}
        for result in watch.results:
            summary = result.summary
            if summary["tenant"] != watch.tenant:
                yield f"{watch.name} got a foreign result: {summary}"
                continue
            count = summary["placed"]
            later = [call for number, _, call in own if number > count]
            if any(call.outcome == "done" and call.ended < result.asked for call in later):
                yield f"{watch.name} got a stale result: {summary}"
            if any(summary[field] < value for field, value in newest.items()):
                yield f"{watch.name} went back from {newest} to {summary}"
            cents = sum(cents for number, cents, _ in own if number <= count)
            if count > len(own) or summary["cents"] != cents:
                yield f"{watch.name} got a result that was never true: {summary}"
            newest = {field: summary[field] for field in newest}
    for rest in records.rests:
        yield from outdated_watches(records, rest)


def outdated_watches(records, rest):
    for watch in records.watches:
        if (shown := rest.shown[watch.name]) != rest.summaries[watch.tenant]:
            yield f"after the {rest.step}, {watch.name} stays at {shown}"


# -- 3. The history equals the calls, or names its gaps.

GAP = re.compile(r"the list is incomplete: .*? after (?:entry:(\d+))?.*? up to entry:(\d+)")


def history_equals_the_calls(records):
    """Some member has applied each entry, so the lists together must be complete."""
    everything = {}
    for name, listing in records.histories.items():
        if listing.status != (3 if GAP.search(listing.messages) else 0):
            yield f"the history of {name} has status {listing.status}: {listing.messages}"
        for entry, calls in _by_entry(listing.calls).items():
            if everything.setdefault(entry, calls) != calls:
                yield f"the history of {name} has other calls in entry {entry}"
    for name, listing in records.histories.items():
        gaps = [(int(after or 0), int(last)) for after, last in GAP.findall(listing.messages)]
        for entry in sorted(everything.keys() - _by_entry(listing.calls).keys()):
            if not any(after < entry <= last for after, last in gaps):
                yield f"the history of {name} lacks entry {entry}, and names no such gap"

    calls = [call for entry in sorted(everything) for call in everything[entry]]
    placed, confirmed = defaultdict(list), defaultdict(list)
    for call in calls:
        if call["method"] == "place":
            placed[call.get("result")].append(call["arguments"])
        elif call["method"] == "confirm":
            confirmed[call["arguments"][0]].append("refused" if "exception" in call else "done")
    orders = _final_orders(records)
    expected = {key: [[order["tenant"], order["cart"]]] for key, order in orders.items()}
    yield from _differences("the listed call for", placed, expected)
    for purchase, key, order in _purchases_and_orders(records):
        outcome = purchase.confirm.outcome if purchase.confirm else "not applied"
        allowed = {"refused": [["refused"]], "unknown": [[], ["refused"]]}.get(outcome, [[]])
        if confirmed[key] not in ([["done"]] if "confirmed" in order["steps"] else allowed):
            yield f"the listed confirmations of {key} are {confirmed[key]}, but it is {outcome}"


def _by_entry(calls):
    """Group calls, and leave out events such as a new version."""
    grouped = defaultdict(list)
    for call in calls:
        if "method" in call:
            grouped[call["entry"]].append(call)
    return grouped


def history_selects_methods(records):
    def labels(listing):
        wanted = [call for call in listing.calls if call.get("method") in ("place", "confirm")]
        return [(call["entry"], call["method"]) for call in wanted]

    selected, expected = labels(records.selection), labels(records.histories[MEMBERS[0]])
    if selected != expected:
        yield f"--method place,confirm lists {len(selected)} of {len(expected)} calls"


def history_puts_back_the_same_values(records):
    if records.prices_put_back not in (None, PRICES):
        yield f"the runbook has put back the prices {records.prices_put_back} instead of {PRICES}"


# -- 4. A fault explains each Sentry event and each finding, and no log has an item's data.

ABSENCE = [
    r"^{host} has not answered the master",
    r"^2 of 3 voters are left: .* Bring back {host} ",
    r"^{host} is receiving a snapshot",
]
ELECTION = r"^\w+: no master for"
BUG = r"the outbox unshipped .* method shipped"
FINDINGS = {
    "start": [ELECTION, *ABSENCE, r"the cluster forms when all|it is joining the cluster"],
    "kill": [ELECTION, *ABSENCE],
    "freeze": [ELECTION, *ABSENCE, r"^{host}: its disk has not finished a write"],
    "stop": [ELECTION, *ABSENCE, r"^{host}: it has stopped: .* without an error"],
    "stall": [ELECTION, *ABSENCE, r"its disk has not finished a write"],
    "deploy": [r"holds the state at version 1"],
    "outage": [r"the outbox (unpaid|unshipped) has been stuck at one item .* raised HTTP"],
    "bug": [BUG],
}
"""The findings that each kind of fault explains. ``{host}`` is the host of the fault, if any."""
EVENTS = {
    "stop": [  # uvicorn ends the open streams
        r"^{host}: uvicorn.error: Cancel \d+ running task",
        r"^{host}: uvicorn.error: Exception in ASGI application: CancelledError",
    ],
    "outage": [r"the outbox (unpaid|unshipped) is stuck at .* raised HTTP"],
    "bug": [BUG + r" .*KeyError"],
}
"""The Sentry events that each kind of fault explains, after the name of their host."""


def _is_explained(records, patterns, report, text):
    return any(
        re.search(pattern.format(host=fault.host or r"\w+"), text)
        for fault in records.faults_between(report.began, report.ended)
        for pattern in patterns.get(fault.kind, [])
    )


def is_recovered(findings):
    """Return whether a member's findings concern at most the class, and not the cluster."""
    lasting = [*FINDINGS["deploy"], *FINDINGS["outage"], BUG]
    return all(any(re.search(pattern, text) for pattern in lasting) for text in findings)


def findings_are_explained(records):
    for finding in records.findings:
        if not _is_explained(records, FINDINGS, finding, finding.text):
            yield f"{finding.host} reports, {_during(records, finding)}: {finding.text}"


def events_are_explained(records):
    for event in records.events:
        if not _is_explained(records, EVENTS, event, f"{event.host}: {event.text}"):
            yield f"{event.host} has sent to Sentry, {_during(records, event)}: {event.text}"


def _during(records, report):
    faults = records.faults_between(report.began, report.ended)
    return "during " + (", ".join(f"{each.kind} {each.host}".strip() for each in faults) or "calm")


def is_bug_a_finding(records):
    return any(re.search(BUG, finding.text) for finding in records.findings)


def bug_is_reported(records):
    """The outbox's method has no caller, so only the operator can notice that it has raised."""
    if not is_bug_a_finding(records):
        yield "no finding says that the method of an outbox has raised"
    if not any(re.search(BUG, event.text) for event in records.events):
        yield "no Sentry event says that the method of an outbox has raised"


def logs_have_no_data_of_items(records):
    for name, text in records.logs.items():
        for match in re.finditer(PRIVATE, text):
            yield f"{name} has {text[max(0, match.start() - 100) : match.end() + 20]!r}"


# -- 5. Files, threads and database connections return to their level.


def resources_return_to_their_level(records):
    return itertools.chain.from_iterable(excess_resources(records, rest) for rest in records.rests)


def excess_resources(records, rest):
    for host, counts in rest.resources.items():
        for kind, count in counts.items():
            if count > (level := records.levels[host][kind]):
                yield f"after the {rest.step}, {host} has {count} {kind} instead of {level}"


CHECKS = [
    calls_are_applied_once,
    items_are_recorded_once,
    actions_repeat_only_after_a_lost_master,
    watches_are_right,
    history_equals_the_calls,
    history_selects_methods,
    history_puts_back_the_same_values,
    findings_are_explained,
    events_are_explained,
    bug_is_reported,
    logs_have_no_data_of_items,
    resources_return_to_their_level,
]
