"""The reports of real runs, in a browser."""

import asyncio
import itertools
import re

import pytest

from clusterconsensus.simulation.faults.plan import draw
from clusterconsensus.simulation.report.recording import Recorder
from clusterconsensus.simulation.report.report import render
from clusterconsensus.simulation.runner.options import Options, run_seed
from clusterconsensus.simulation.runner.seeds import run
from clusterconsensus.simulation.workloads import OwnWorkload
from clusterconsensus.verification.mutants import MUTANTS
from tests.admin.browser import browser, needs_browser, until_shown
from tests.simulation.synthetic import lost_write

TALLEST_CELL = """
Math.max(...[...document.querySelectorAll("#calls :is(th, td:nth-child(-n + 5))")].map((cell) => {
  const text = document.createRange();
  text.selectNodeContents(cell);
  return text.getClientRects().length;
}))
"""
"""The greatest number of lines in a heading, a time or a name of the table of calls."""

IS_REVEALED = """
[["#rows .wrong", ".scroll"], ["#list :is(.wrong, .finding)", "#list"]]
.map(([selector, container]) =>
  [...document.querySelectorAll(selector)].some((element) => {
    const own = element.getBoundingClientRect();
    const box = element.closest(container).getBoundingClientRect();
    return own.top >= box.top && own.bottom <= box.bottom;
  }))
"""


def diverging(after):
    """Return a workload whose copies return 10 for some changes, and then 10 or 11."""
    calls = itertools.count()

    class Diverging:
        count = 0

        def apply(self, change, context):
            self.count += 1
            return 10 if self.count <= after else 10 + next(calls) % 2

        def snapshot(self):
            return b"%d" % self.count

        def install(self, snapshot):
            self.count = int(snapshot.read())

    return OwnWorkload(Diverging, lambda rng: ("add", "long" * rng.choice([1, 2000])))


def recording_of(workload):
    plan = draw(3, members=3, seconds=3.0, faults=())
    return run(plan, workload=workload, recorder=Recorder()).recording


@pytest.mark.essential
def test_violation_quotes_decoded_results_and_marks_its_call():
    recording = recording_of(diverging(after=1))
    assert re.search("returned 1[01] on ., but 1[01] on another member", recording.violation.text)
    assert sum(call.wrong for call in recording.operations) == 1


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize("width", [1280, 390])
def test_report_opens_at_the_offending_call_and_keeps_words_whole(tmp_path, width):
    recordings = [recording_of(diverging(after=60)), lost_write()]

    async def main():
        async with browser(tmp_path / "browser") as page:
            await page.resize(width, 900)
            for number, recording in enumerate(recordings):
                path = tmp_path / f"{number}.html"
                path.write_text(render(recording), "utf-8")
                await page.open(path.as_uri())
                await until_shown(page, "#verdict", recording.violation.rule)
                assert await page.evaluate(TALLEST_CELL) == 1
                assert await page.evaluate(IS_REVEALED) == [True, True]
                assert await page.evaluate("scrollY") == 0
            assert not page.complaints

    asyncio.run(asyncio.wait_for(main(), 140))


@pytest.mark.slow
@needs_browser
def test_wrongly_acknowledged_call_is_found_by_its_number_and_shows_its_response(tmp_path):
    options = Options(hunks=MUTANTS["outcomes-of-another-session"].hunks)
    results = (run_seed(seed, options, recorder=Recorder()) for seed in range(30))
    failures = (each.recording for each in results if each.violation)
    recording = next(each for each in failures if each.violation.rule == "I-17")
    [name] = re.findall(r"operation \d+", recording.violation.text)
    number = name.replace("operation ", "#")
    path = tmp_path / "report.html"
    path.write_text(render(recording), "utf-8")

    async def main():
        async with browser(tmp_path / "browser") as page:
            await page.open(path.as_uri())
            await until_shown(page, "#finding", name)
            cells = (await until_shown(page, "#rows .wrong", "ok")).split("\t")
            assert cells[0] == number
            assert float(cells[2].split()[0]) == pytest.approx(recording.violation.at, abs=0.001)
            await page.evaluate("document.getElementById('find').focus()")
            await page.ask("Input.insertText", text=name)
            await until_shown(page, "#list", f"(operation {number})", "receives the response")
            assert not page.complaints

    asyncio.run(asyncio.wait_for(main(), 140))
