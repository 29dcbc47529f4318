"""Finds pages, examples and stated facts in the manual, so that no test depends on its wording.

Comments, which readers do not see, give the names:

- ``<!-- example: GROUP/NAME -->`` precedes a code block. Before a set of tabs, one comment names
  the blocks of all tabs, separated by commas.
- ``<!-- value: NAME -->`` directly follows a code span, a number or a word.
- ``<!-- states: NAME -->`` marks a statement that the manual must keep, in any words.
- ``<!-- passage: NAME -->`` and ``<!-- end -->`` enclose a list or a table.
"""

import re
import textwrap
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tests.harness.ports import free_ports as free_ports
from tests.harness.processes import ROOT

DOCS = ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
TEXTS = [*PAGES, *sorted(ROOT.glob("*.md"))]
FENCE = re.compile(r"^( *)```python\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
NAMES_OR_BLOCK = re.compile(
    r"^ *<!-- example: ([^\n]+) -->$|^( *)```(\w*)\n(.*?)^\2```$", re.MULTILINE | re.DOTALL
)


class Block(NamedTuple):
    name: str | None
    language: str
    code: str
    path: Path


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def page(name: str) -> str:
    """Return the text of a page, by its path in ``docs`` without the suffix."""
    return read(DOCS / f"{name}.md")


@cache
def whole_manual() -> str:
    return "\n".join(map(read, TEXTS))


@cache
def blocks() -> list[Block]:
    """Return all code blocks of the manual and the README, without their indentation."""
    found = []
    for path in TEXTS:
        waiting: list[str] = []
        for names, _, language, code in NAMES_OR_BLOCK.findall(read(path)):
            if names:
                assert not waiting, f"{path}: no block follows {waiting}"
                waiting = names.split(", ")
            else:
                name = waiting.pop(0) if waiting else None
                found.append(Block(name, language, textwrap.dedent(code), path))
        assert not waiting, f"{path}: no block follows {waiting}"
    return found


def example(name: str) -> str:
    """Return the code of the block with this name."""
    found = [each.code for each in blocks() if each.name == name]
    assert len(found) == 1, f"the manual has {len(found)} examples named {name}"
    return found[0]


def examples(group: str, language: str | None = None) -> dict[str, str]:
    """Return the code of a group's blocks by their short names, in the order of the text."""
    found = [each for each in blocks() if each.name and each.name.startswith(f"{group}/")]
    assert found, f"the manual has no examples in the group {group}"
    return {
        each.name.partition("/")[2]: each.code
        for each in found
        if language in (None, each.language)
    }


def tabs(group: str) -> tuple[str, str]:
    """Return the blocking and the async form of an example."""
    return example(f"{group}/blocking"), example(f"{group}/async")


def values(name: str) -> list[str]:
    """Return each code span, number or word that has this name."""
    *before, _ = whole_manual().split(f"<!-- value: {name} -->")
    assert before, f"the manual has no value named {name}"
    lines = [text.rpartition("\n")[2] for text in before]
    return [re.search(r"`[^`]+`$|[\w,]+$", line)[0].strip("`") for line in lines]


def value(name: str) -> str:
    [found] = values(name)
    return found


def states(name: str) -> bool:
    """Return whether the manual has the statement with this name."""
    return f"<!-- states: {name} -->" in whole_manual()


def passage(name: str) -> str:
    """Return the passage with this name, without comments."""
    found = re.findall(rf"<!-- passage: {name} -->(.*?)<!-- end -->", whole_manual(), re.DOTALL)
    assert len(found) == 1, f"the manual has {len(found)} passages named {name}"
    return re.sub(r"<!--.*?-->", "", found[0]).strip()
