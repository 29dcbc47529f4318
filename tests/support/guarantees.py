"""The guarantees of the manual, and the tests that their comments name.

``<!-- test: tests/FOLDER/FILE.py::FUNCTION -->`` follows the statement that the test checks.
"""

import re
from functools import cache

from tests.support.documents import page


def guarantees():
    """Return the text of each bullet before the page's last section, which lists the limits."""
    text, _, _ = page("start/guarantees").rpartition("\n## ")
    return re.findall(r"^[-*] .*(?:\n+ .*)*", text, re.MULTILINE)


def names_in(guarantee):
    return re.findall(r"<!-- test: (\S+::\w+) -->", guarantee)


@cache
def named_tests():
    return {name for each in guarantees() for name in names_in(each)}
