"""Annotations can be evaluated, as ``help``, ``inspect.signature`` and ``create_autospec`` do."""

import sys

import pytest

from tests.harness.commands import process_output
from tests.project.annotations import faults_in


def check(*arguments):
    """Return the faults and the number of objects, from a process that may import anything."""
    command = [sys.executable, "-m", "tests.project.annotations", *arguments]
    *faults, count = process_output(command, text=True).splitlines()
    return faults, int(count)


def test_undefined_name_in_an_annotation_is_a_fault():
    class Example:
        field: Missing  # noqa: F821

        @property
        def value(self) -> Missing: ...  # noqa: F821

        @classmethod
        def make(cls, argument: Missing): ...  # noqa: F821

        def sound(self, argument: int): ...

    assert len([*faults_in(Example, __name__, set())]) == 3


@pytest.mark.slow
@pytest.mark.essential
def test_every_annotation_can_be_evaluated():
    faults, count = check("all")
    assert faults == []
    assert count > 5000


@pytest.mark.slow
def test_public_annotations_need_no_more_extras_than_their_module():
    faults, count = check("without-extras")
    assert faults == []
    assert count > 500
