"""For an edit of a timer or an outbox, the verdict of ``replay`` is that of the deploy."""

import asyncio
import re
from typing import NamedTuple

import pytest

from clusterconsensus.cli.replay import states
from clusterconsensus.machine.methods.outboxes import outboxes_of
from tests.cli.replay_oracle import Rollout
from tests.machine.alarms import trust_calls

SHOP = """
from clusterconsensus import Machine, timer
from clusterconsensus.machine.methods.outboxes import outbox

class Shop(Machine, version=%(version)s):
    held: dict[str, float] = {}
    kept: dict[str, float] = {}
    unsent: dict[str, str] = {}
    count: int = 0
    is_on: bool = True
    %(attribute)s

    def hold(self, key: str, expires: bool = True) -> None:
        %(hold)s
        if expires and %(holds)s:
            self.held[key] = self.context.time

    def release(self, key: str) -> None:
        self.held.pop(key, None)

    def switch_off(self) -> None:
        self.is_on = False

    def _older_than(self, seconds, now):
        return [key for key, since in self.held.items() if since + seconds <= now]

    def %(condition)s(self, now: float):
        return %(due)s

    %(timer)s
    def %(sweep)s(self%(parameters)s) -> None:
        for key in %(swept)s:
            del self.held[key]

    %(outbox)s
    def %(sent)s(self, key: str, text: str, result: bool) -> None:
        self.count += 1
    %(more)s
"""
TIMER = "@timer(when=_due)"
LATER_TIMER = "@timer(when=_due, since_version=2)"
BASE = dict.fromkeys(["attribute", "hold", "parameters", "outbox", "more"], "") | {
    "version": "«1|2|3»", "holds": "True", "condition": "_due", "timer": TIMER, "sweep": "sweep",
    "due": "self._older_than(2, now)", "swept": "self._due(self.context.time)", "sent": "_sent",
}  # fmt: skip
NEW = "self.context.version >= 2"
OLD = "self.context.version < 2"
ADDED = {"sweep": "«_sweep|sweep»"}
REMOVED = {"timer": f"«{TIMER}|»", "sweep": "«sweep|_sweep»"}
REMOVED_LATER = {"timer": f"«{TIMER}|{TIMER}|»", "sweep": "«sweep|sweep|_sweep»"}
FIXED_BODY = {"swept": "self._older_than(2, self.context.time)"}
SUCCESSOR = """
    def _stale(self, now: float):
        return self._older_than(2, now)

    «|@timer(when=_stale, since_version=2)|@timer(when=_stale, since_version=2)»
    def «_purge|purge|purge»(self) -> None:
        for key in self._stale(self.context.time):
            del self.held[key]
"""
SWEPT = BASE["swept"]
AUDIT = """
    def _overlooked(self, now: float):
        return self._older_than(3, now)

    «|@timer(when=_overlooked, since_version=2)»
    def «_audit|audit»(self) -> None:
        raise AssertionError("sweep has missed a hold")
"""


def usual_calls(label):
    return [["hold", label], ["hold", "brief"], ["release", "brief"]]


class Edit(NamedTuple):
    """The parts of ``SHOP``, as «first|second|third» release. ``replay`` tries the last one."""

    parts: dict
    finding: str = ""
    """Part of the output if the edit is careless."""
    releases: int = 2
    origin: str = "stopped"
    logged: list | None = None
    """The calls before the data is kept, if not the usual ones. A number is a pause in seconds."""
    traffic: object = usual_calls
    status: int = 1
    """The exit status if the edit is careless."""


def due(text):
    return {"due": text.replace("older(", "self._older_than(")}


LATER = due(f"older(«2|4 if {NEW} else 2», now)")
TIMERS = {
    "unchanged": Edit({}),
    "added": Edit(ADDED | {"timer": f"«|{LATER_TIMER}»"}),
    "added-without-since-version": Edit(ADDED | {"timer": f"«|{TIMER}»"}, "since_version=2"),
    "added-without-since-version-and-never-due-in-the-log": Edit(
        ADDED | {"timer": f"«|{TIMER}»"}, "since_version=2", logged=[["hold", "x", False]]
    ),
    "added-with-the-version-in-force": Edit(
        {"sweep": "«_sweep|_sweep|sweep»", "timer": f"«||{LATER_TIMER}»"}, "since_version=3", 3
    ),
    "added-without-a-new-version": Edit(
        ADDED | {"timer": f"«|{TIMER}»", "version": 1}, "at least version=2"
    ),
    "added-with-a-branch-in-its-condition": Edit(
        ADDED | {"timer": f"«|{TIMER}»"} | due(f"{NEW} and older(2, now)")
    ),
    "added-with-a-branch-and-never-due-in-the-log": Edit(
        ADDED | {"timer": f"«|{TIMER}»"} | due(f"{NEW} and older(2, now)"),
        logged=[["hold", "x", False]],
    ),
    "added-on-a-new-attribute": Edit(
        ADDED | {"timer": f"«|{TIMER}»", "attribute": "«|alarm: float = 0»"}
        | due("0 < self.alarm <= now")
    ),
    "added-on-a-new-attribute-with-a-deadline": Edit(
        ADDED | {"timer": f"«|{TIMER}»", "attribute": "«|alarm: float = 1»"}
        | due("0 < self.alarm <= now") | {"swept": "setattr(self, 'alarm', 0) or ()"},
        "since_version=2",
    ),
    "added-with-a-condition-that-raises": Edit(
        ADDED | {"timer": f"«|{LATER_TIMER}»"} | due("min(self.held.values()) + 2 <= now")
        | FIXED_BODY,
        "raises ValueError",
        logged=[["hold", "x"], ["release", "x"]],
        traffic=lambda label: [["hold", label], ["release", label]],
    ),
    "removed": Edit(REMOVED, "First deploy a version"),
    "removed-from-a-running-member": Edit(REMOVED, "does not fit", origin="running"),
    "removed-before-its-first-call": Edit(REMOVED, "has work", logged=[["hold", "x"]]),
    "removed-although-calls-follow-the-snapshot": Edit(
        REMOVED, "has work", origin="running",
        logged=[["hold", "x"], 3, "snapshot", ["release", "x"]],
    ),
    "removed-although-only-the-last-call-gave-no-work": Edit(
        REMOVED, "has work", logged=[["hold", "x"], 3, ["hold", "y", False]]
    ),
    "removed-although-its-work-is-older-than-the-log": Edit(
        REMOVED | due("older(60, now)"), "has work", origin="backup",
        logged=[["hold", "x"], "snapshot", ["hold", "y"], ["release", "x"], ["release", "y"]],
        traffic=lambda label: [["hold", label], 61],
    ),
    "removed-after-its-condition-was-retired": Edit(
        REMOVED_LATER | due(f"«|{OLD} and |»older(2, now)"), releases=3
    ),
    "removed-after-its-work-has-ended": Edit(
        REMOVED_LATER | {"holds": f"«True|{OLD}|{OLD}»"}, releases=3
    ),
    "removed-after-a-call-switched-it-off": Edit(
        REMOVED | due("self.is_on and older(2, now)"),
        logged=[["hold", "x"], 3, ["switch_off"], ["hold", "y"]],
    ),
    "renamed": Edit({"sweep": "«sweep|purge»"}, "sweep"),
    "renamed-with-since-version": Edit(
        {"sweep": "«sweep|purge»", "timer": f"«{TIMER}|{LATER_TIMER}»"}, "the timer sweep",
        logged=[["hold", "x"]],
    ),
    "renamed-in-steps-1": Edit(due(f"«|{OLD} and »older(2, now)") | {"more": SUCCESSOR}),
    "renamed-in-steps-2": Edit(
        REMOVED_LATER | due(f"«|{OLD} and |»older(2, now)") | {"more": SUCCESSOR}, releases=3
    ),
    "condition-renamed": Edit(
        {"condition": "«_due|_late»", "timer": "@timer(when=«_due|_late»)"} | FIXED_BODY
    ),
    "condition-rewritten": Edit(
        due("«older(2, now)|[key for key in self.held if now - self.held[key] > 2]»")
    ),
    "earlier": Edit(due("older(«2|0.5», now)"), "calls it 0.50 s later"),
    "slightly-earlier": Edit(due("older(«2|1.8», now)"), "calls it 1.80 s later"),
    "earlier-before-its-first-call": Edit(
        due("older(«600|60», now)"), "calls it 600.00 s later",
        traffic=lambda label: [["hold", label], 61],
    ),
    "later": Edit(due("older(«2|4», now)"), "DIFFERENT"),
    "later-before-its-first-call": Edit(
        due("older(«2|4», now)"), "calls it 4.00 s later", logged=[["hold", "x"]]
    ),
    "earlier-behind-a-branch": Edit(due(f"older(«2|0.5 if {NEW} else 2», now)")),
    "later-behind-a-branch": Edit(LATER),
    "branch-deleted": Edit(
        due(f"older(«2|1 if {NEW} else 2|1», now)") | {"version": "«1|2|3, oldest_version=2»"},
        releases=3,
    ),
    "earlier-than-its-body": Edit(due("older(«2|1», now)") | FIXED_BODY, "calls it 1.00 s later"),
    "raising": Edit(
        due("«older(2, now)|min(self.held.values()) + 2 <= now»") | FIXED_BODY, "raises ValueError"
    ),
    "raising-behind-a-branch": Edit(
        due(f"«|({NEW} and self.kept['x']) or »older(2, now)"), "with version 2 in force"
    ),
    "raising-on-data-of-the-new-version": Edit(
        due("«|any(1 / each for each in self.kept.values()) or »older(2, now)")
        | {"hold": f"«|if {NEW}: self.kept[key] = 0.0»"},
        "raises ZeroDivisionError",
    ),
    "later-with-a-body-that-raises": Edit(
        LATER | {"swept": f"«|['typo'] if {NEW} else »{SWEPT}"}, "sweep() raises KeyError", status=5
    ),
    "never-clearing-its-condition": Edit(
        {"swept": f"«|[] if {NEW} else »{SWEPT}"}, "sweep() leaves the timer due", status=5
    ),
    "added-with-a-body-that-raises": Edit(
        ADDED | {"timer": f"«|{LATER_TIMER}»", "swept": "['typo']"}, "raises KeyError", status=5
    ),
    "added-for-old-data-with-a-body-that-raises": Edit(
        ADDED | {"timer": f"«|{LATER_TIMER}»", "swept": "['typo']", "holds": f"«True|{OLD}»"},
        "raises KeyError",
        status=5,
    ),
    "clearing-a-part-in-each-call": Edit(
        {"swept": f"{SWEPT}«|[: 1 if {NEW} else None]»"}
        | {"hold": "self.held['twin'] = self.context.time"}
    ),
    "added-and-relying-on-an-earlier-timer": Edit({"more": AUDIT}),
    "since-version-raised": Edit({"timer": f"«{TIMER}|{LATER_TIMER}»"}),
    "since-version-deleted": Edit(
        {"sweep": "«_sweep|sweep|sweep»", "timer": f"«|{LATER_TIMER}|{TIMER}»"}, releases=3
    ),
    "method-becomes-a-timer": Edit({"timer": f"«|{TIMER}»"}),
    "method-with-a-parameter-becomes-a-timer": Edit(
        {"timer": f"«|{TIMER}»", "parameters": "«, limit: int|»"}, "the timer sweep"
    ),
    "method-with-another-body-becomes-a-timer": Edit(
        {"timer": f"«|{TIMER}»", "swept": "«list(self.held)|self._due(self.context.time)»"},
        "the timer sweep",
        logged=[["hold", "x"], 1, ["hold", "y"]],
        traffic=lambda label: [["hold", label], 1, ["hold", "y"]],
    ),
    "timer-becomes-a-method": Edit({"timer": f"«{TIMER}|»"}),
}  # fmt: skip

OUTBOX = "@outbox('unsent')"
SEND = "self.unsent[key] = 'hello'"
WITH_OUTBOX = {"hold": SEND, "outbox": OUTBOX, "sent": "sent"}
WITHOUT_TIMER = {"timer": "", "sweep": "_sweep"}
NEW_DICT = {
    "attribute": "«|mails: dict[str, str] = {}»", "sent": "«_sent|sent»",
    "hold": f"«|if {NEW}: self.mails[key] = 'hello'»", "outbox": "«|@outbox('mails')»",
}  # fmt: skip
OUTBOXES = {
    "unchanged": Edit(WITH_OUTBOX),
    "added": Edit(
        {"hold": SEND, "outbox": "«|@outbox('unsent', since_version=2)»", "sent": "«_sent|sent»"}
    ),
    "added-without-since-version": Edit(
        {"hold": SEND, "outbox": f"«|{OUTBOX}»", "sent": "«_sent|sent»"}, "since_version=2"
    ),
    "added-on-a-new-dict": Edit(NEW_DICT),
    "added-on-a-new-dict-with-an-item": Edit(
        NEW_DICT | {"attribute": "«|mails: dict[str, str] = {'first': 'hello'}»"}, "since_version=2"
    ),
    "added-to-an-old-method": Edit(WITH_OUTBOX | {"outbox": f"«|{OUTBOX}»"}, "a new method"),
    "removed": Edit(
        WITH_OUTBOX | {"outbox": f"«{OUTBOX}|»", "sent": "«sent|_sent»"}, "adds no items"
    ),
    "decorator-removed": Edit(WITH_OUTBOX | {"outbox": f"«{OUTBOX}|»"}, "unsent"),
    "renamed": Edit(WITH_OUTBOX | {"sent": "«sent|mailed»"}, "DIFFERENT"),
    "removed-after-its-work-has-ended": Edit(
        {"hold": f"«|if {OLD}: |if {OLD}: »{SEND}", "sent": "«sent|sent|_sent»"}
        | {"outbox": f"«{OUTBOX}|{OUTBOX}|»"},
        releases=3,
    ),
}
EDITS = {f"timer-{name}": edit for name, edit in TIMERS.items()} | {
    f"outbox-{name}": edit._replace(parts=WITHOUT_TIMER | edit.parts)
    for name, edit in OUTBOXES.items()
}
QUICK = [
    "timer-earlier",
    "timer-removed",
    "timer-later-with-a-body-that-raises",
    "outbox-added-without-since-version",
]


class DutyRollout(Rollout):
    """A deploy in which each version is master while the other one runs."""

    async def call(self, calls, name="a"):
        for call in calls:
            if call == "snapshot":
                await self.snapshot()
            elif isinstance(call, list):
                await super().call([call], name)
                await self.perform_items()
            else:
                await asyncio.sleep(call)

    async def perform_items(self):
        """Record a result for each item that the master's class would pass to a handler."""
        for name, process in self.processes.items():
            if not process.member.is_master:
                continue
            shop = await process.run(lambda member: member.read(lambda state: state))
            for each in outboxes_of(shop):
                if max(1, self.status(name).state_version) >= each.since_version:
                    items = list(getattr(shop, each.attribute).items())
                    await super().call([[each.method, *item, True] for item in items], name)

    async def roll_out(self, release, traffic):
        await self.lead("c")
        await self.restart("a", release)
        for master in "ca":
            await self.lead(master)
            await self.call([*traffic(f"{release}{master}"), 5], master)
            if self.divergences or self.harm:
                return self.harm + self.warnings
        for name in "bc":
            await self.restart(name, release)
        await self.call([5, *traffic(str(release)), 5])
        assert max(1, self.status("a").state_version) == self.imported(release).__state_version__
        failures = [text for text in self.warnings if re.search(r"the timer \w+ failed", text)]
        return self.warnings if self.divergences else self.harm + failures

    async def restart(self, name, release):
        await self.stop(name)
        assert await self.start(name, self.imported(release)) is None
        await asyncio.sleep(3)


def sources(edit):
    text = SHOP % (BASE | edit.parts)
    for release in range(edit.releases):
        yield re.sub("«(.*?)»", lambda found, n=release: found[1].split("|")[n], text)


def verdict(path, monkeypatch, edit):
    """Return the exit status and the output of ``replay``, and the harm that the deploy does."""
    last = edit.releases - 1

    async def scenario(cluster):
        await cluster.call(edit.logged or [*usual_calls("0"), 3])
        for release in range(1, last):
            assert not await cluster.roll_out(release, edit.traffic)
        await cluster.keep_data(last, edit.origin)
        await cluster.snapshot()
        harm.extend(await cluster.roll_out(last, edit.traffic))

    harm = []
    trust_calls(monkeypatch, 0)
    cluster = DutyRollout(path, monkeypatch, sources(edit))
    cluster.run(scenario)
    return *cluster.replay(last, edit.origin), harm


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.essential if name in QUICK else pytest.mark.slow)
        for name in EDITS
    ],
)
def test_edit_passes_only_if_its_deploy_is_harmless(tmp_path, monkeypatch, name):
    edit = EDITS[name]
    status, output, harm = verdict(tmp_path, monkeypatch, edit)
    assert bool(harm) == bool(edit.finding), harm
    assert status == (edit.status if harm else 0), (output, harm)
    assert edit.finding in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("timer-unchanged", "the condition of the timer sweep on any state that"),
        ("timer-removed-after-its-work-has-ended", "still gives work to the timer sweep"),
        ("outbox-removed-after-its-work-has-ended", "still gives work to the outbox unsent"),
    ],
)
def test_output_of_a_passed_edit_names_what_remains_unchecked(tmp_path, monkeypatch, name, text):
    status, output, _ = verdict(tmp_path, monkeypatch, EDITS[name])
    assert status == 0
    assert re.search(f"^not checked: .*{text}", output, re.MULTILINE), output


@pytest.mark.slow
def test_removed_outbox_is_found_although_it_is_empty_at_each_sparse_check(tmp_path, monkeypatch):
    monkeypatch.setattr(states, "CHECK_SECONDS", 1e-9)
    # With the outbox's own call, a round has three calls. So has the interval of the checks.
    edit = EDITS["outbox-removed"]._replace(logged=[["release", "x"], ["hold", "x"]] * 16)
    status, output, _ = verdict(tmp_path, monkeypatch, edit)
    assert status == 1
    assert "has work for it" in output


@pytest.mark.slow
def test_removed_timer_passes_sparse_checks_although_it_ran_after_its_work_had_ended(
    tmp_path, monkeypatch
):
    def traffic(label):
        if label != "1":
            return usual_calls(label)
        # The new version is in force. The last old holds expire after a call that never recurs.
        return [["release", "x"]] * 60 + [["switch_off"], 100]

    monkeypatch.setattr(states, "CHECK_SECONDS", 1e-9)
    edit = EDITS["timer-removed-after-its-work-has-ended"]
    edit = edit._replace(parts=edit.parts | due("older(100, now)"), traffic=traffic)
    status, output, harm = verdict(tmp_path, monkeypatch, edit)
    assert (status, harm) == (0, []), output


@pytest.mark.slow
def test_condition_that_is_narrowed_to_what_its_body_does_passes(tmp_path, monkeypatch):
    edit = Edit(due("older(«1|2», now)") | FIXED_BODY)
    status, output, harm = verdict(tmp_path, monkeypatch, edit)
    assert status == 0, output
    assert all("still due" in text for text in harm)  # the old master's failures, which it repairs


@pytest.mark.slow
def test_added_timer_whose_calls_shorten_nothing_passes(tmp_path, monkeypatch):
    more = """
    «|@timer(when=lambda self, now: self.count < 20, since_version=2)»
    def «_migrate|migrate»(self) -> None:
        self.count += 1
"""
    status, output, _ = verdict(tmp_path, monkeypatch, Edit({"more": more}))
    assert status == 0, output


@pytest.mark.slow
def test_condition_is_not_listed_as_never_called(tmp_path, monkeypatch):
    edit = Edit({"condition": "due", "timer": "@timer(when=due)"} | FIXED_BODY)
    _, output, _ = verdict(tmp_path, monkeypatch, edit)
    assert "never called:  switch_off\n" in output


@pytest.mark.slow
@pytest.mark.parametrize("swept", ["['typo']", "[]"])
def test_timer_that_fails_alike_in_both_versions_passes(tmp_path, monkeypatch, swept):
    status, output, harm = verdict(tmp_path, monkeypatch, Edit({"swept": swept}))
    assert harm
    assert status == 0, output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "idle"),
    [
        (Edit(WITH_OUTBOX | LATER), []),
        (Edit(WITH_OUTBOX | {"version": 1}), []),
        (Edit(WITH_OUTBOX | {"hold": f"{SEND}«| if {OLD} else 'other'»"}), ["sent"]),
        (Edit(WITH_OUTBOX | WITHOUT_TIMER), []),
        (Edit({}, logged=[["hold", "x", False], ["sweep"]]), ["sweep"]),
        (Edit({"version": 1}, logged=[["hold", "x"], ["sweep"]]), ["sweep"]),
    ],
    ids=["delayed", "same-version", "other-item", "no-timer", "never-due", "called-early"],
)
def test_body_that_never_ran_with_the_newest_version_is_named(tmp_path, monkeypatch, edit, idle):
    status, output, _ = verdict(tmp_path, monkeypatch, edit)
    assert status == 0, output
    assert re.findall("^not checked: +the body of (.*), which never", output, re.MULTILINE) == idle
