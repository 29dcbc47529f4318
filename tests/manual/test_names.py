"""The names in the manual and those that the tests request agree, also for slow tests."""

import re
from collections import Counter
from functools import cache

from tests.harness.processes import ROOT
from tests.support import documents
from tests.support.documents import PAGES, blocks, read, whole_manual

LOOKUP = re.compile(
    r'(?<![\w.])(examples?|tabs|values?|states|passage|page|Page|examples_of)\(\s*"([\w/-]+)"'
)


@cache
def requests():
    """Return the function and the name of each lookup whose argument is a literal."""
    sources = map(read, (ROOT / "tests").rglob("*.py"))
    users = [
        each for each in sources if re.search(r"from tests\.(support\.documents|manual)", each)
    ]
    return {found for source in users for found in LOOKUP.findall(source)}


def test_every_requested_name_exists():
    assert len(requests()) > 80
    for function, name in requests():
        assert getattr(documents, function, documents.examples)(name), name


def test_example_names_are_unique():
    counts = Counter(each.name for each in blocks() if each.name)
    assert [name for name, count in counts.items() if count > 1] == []


def test_every_python_example_of_the_manual_has_a_test():
    """``examples_of`` fails unless its test runs the whole group."""
    names = {name for function, name in requests() if function == "example"}
    groups = {name for function, name in requests() if function in ("examples", "examples_of")}
    for group in (name for function, name in requests() if function == "tabs"):
        names |= {f"{group}/blocking", f"{group}/async"}
    untested = [
        (str(each.path.relative_to(ROOT)), each.name)
        for each in blocks()
        if each.language == "python" and each.path in (*PAGES, ROOT / "README.md")
        if each.name not in names and (each.name or "").partition("/")[0] not in groups
    ]
    assert untested == []


def test_no_comment_begins_a_line_of_text():
    """GitHub would show that line without formatting."""
    assert re.findall(r"^ *<!--.*?-->.+", whole_manual(), re.MULTILINE) == []
