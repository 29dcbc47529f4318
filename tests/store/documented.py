"""The recipe examples in the manual."""

import re

from tests.support.documents import example, examples


def title(source):
    return re.search(r"store\.(\w+)\(", source)[1]


SOURCES = [*examples("recipes").values(), example("election/async"), example("keys/async")]
RECIPES = {f"{number}: {title(each)}": each for number, each in enumerate(SOURCES)}
