"""The recipe examples in the manual."""

import re
import textwrap

from tests.documents import DOCS, FENCE

PAGE = (DOCS / "store.md").read_text()
ELECTION = (DOCS / "locks.md").read_text().partition("## Leader election")[2].partition("\n## ")[0]
SECTION = PAGE.partition("## Recipes")[2] + ELECTION + (DOCS / "keys.md").read_text()


def title(source):
    return re.search(r"store\.(\w+)\(", source)[1]


SOURCES = [textwrap.dedent(source) for _, source in FENCE.findall(SECTION)]
RECIPES = {
    f"{number}: {title(each)}": each
    for number, each in enumerate(SOURCES)
    if "retry" not in each and re.search("await |async ", each)
}
