"""The deployment files and the pages of the manual that are under test."""

import re
import textwrap

from tests.documents import DOCS, ROOT, read

BLOCK = re.compile(r"^( *)```(?:sh|ini)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
NAMES = re.compile(r"^[A-Z_]+=.*\n", re.MULTILINE)
"""The lines of a block that the reader adapts."""
ASSIGNMENT = re.compile(r'\b([A-Z_]+)=("[^"]*"|\S*)')
EXPECTED_STATUS = re.compile(r"^(.*?) +# exits with (\d+)$", re.MULTILINE)

DEPLOY = ROOT / "examples/deploy"
REPLACEMENTS = {}
"""Files that are tested instead of the shipped ones, by name."""


def file(name):
    """Return the text of a file in ``examples/deploy``."""
    return read(REPLACEMENTS.get(name, DEPLOY / name))


def section(page, title):
    """Return the text below a second-level heading, or above the first if the title is empty."""
    introduction, *sections = read(DOCS / page).split("\n## ")
    return ({"": introduction} | dict(each.split("\n", 1) for each in sections))[title]


def blocks(page, title):
    """Return the shell and configuration blocks of a section."""
    return [textwrap.dedent(code) for _, code in BLOCK.findall(section(page, title))]


def preamble(platform):
    """Return the block with which the runbook prepares a shell on a platform."""
    tab = section("runbook.md", "Prepare the shell").split(f'=== "{platform}"\n')[1]
    return textwrap.dedent(BLOCK.search(tab)[2])


def incident(title):
    """Return the blocks of an incident, including those of the section that it ends with."""
    goes_on = "(#add-the-other-hosts)" in section("runbook.md", title)
    return blocks("runbook.md", title) + goes_on * blocks("runbook.md", "Add the other hosts")


def with_names(script, **values):
    """Give other values to the variables that a block sets."""

    def assign(match):
        return f'{match[1]}="{values[match[1]]}"' if match[1] in values else match[0]

    return NAMES.sub(lambda line: ASSIGNMENT.sub(assign, line[0]), script)


def checked(script):
    """Return a script for ``bash -e`` that fails unless each command has its documented status."""
    script = EXPECTED_STATUS.sub(r"s=0; \1 || s=$?; test $s = \2", script)
    return f"{script}\nexit"  # also the status of a final && list
