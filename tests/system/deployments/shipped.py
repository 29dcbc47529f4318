"""The deployment files and the pages of the manual that are under test."""

import re

from tests.harness.processes import ROOT
from tests.support.documents import example, examples, read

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


PREAMBLES = {
    "systemd": example("prepare/systemd"),
    "systemd, `serve`": example("prepare/serve"),
    "Compose": example("prepare/compose"),
    "Kubernetes": example("prepare/kubernetes"),
}
"""The block with which the runbook prepares a shell on each platform."""
INCIDENTS = {
    "host-down": [examples("host-down")],
    "disk-full": [examples("disk-full")],
    "expired": [examples("expired")],
    "majority-lost": [examples("majority-lost"), examples("add-hosts")],
    "restore": [examples("restore"), examples("add-hosts")],
}


def incident(name):
    """Return the steps of an incident, in the order in which the runbook gives them."""
    return [step for group in INCIDENTS[name] for step in group.values()]


def with_names(script, **values):
    """Give other values to the variables that a block sets."""

    def assign(match):
        return f'{match[1]}="{values[match[1]]}"' if match[1] in values else match[0]

    return NAMES.sub(lambda line: ASSIGNMENT.sub(assign, line[0]), script)


def checked(script):
    """Return a script for ``bash -e`` that fails unless each command has its documented status."""
    script = EXPECTED_STATUS.sub(r"s=0; \1 || s=$?; test $s = \2", script)
    return f"{script}\nexit"  # also the status of a final && list
