"""Run every story (scripted scenario) of ``clusterconsensus.verification.stories`` and compare it
with its recorded output.

``REWRITE_STORIES=1 pytest tests/verification/test_stories.py`` records the output again. The
``expect`` lines are still checked.
"""

import os
from pathlib import Path

import pytest

from clusterconsensus.verification import stories
from clusterconsensus.verification.cores.story import StoryError, tell

STORIES = Path(stories.__file__).parent


@pytest.mark.costly(14)
@pytest.mark.parametrize("path", sorted(STORIES.glob("*.txt")), ids=lambda path: path.stem)
def test_scenario_output_matches_recording(path: Path) -> None:
    recorded = path.read_text()
    reported = tell(recorded)
    if os.environ.get("REWRITE_STORIES") == "1":
        path.write_text(reported)
    else:
        assert reported == recorded


def test_more_than_thirty_scenario_files_exist() -> None:
    assert len(list(STORIES.glob("*.txt"))) > 30


@pytest.mark.parametrize(
    "line",
    [
        "expect master a",
        "expect commit a 9",
        "expect said something",
        "expect client a x=1 gives 1",
        "fly a",
        "deliver a->b accept",
    ],
)
def test_false_expectation_fails_with_line_number(line: str) -> None:
    with pytest.raises(StoryError, match="line 2"):
        tell(f"> cluster a b c\n> {line}\n")


def test_every_scenario_has_header_and_expectation() -> None:
    for path in sorted(STORIES.glob("*.txt")):
        text = path.read_text()
        assert text.startswith("# "), path
        assert "> expect " in text, path
