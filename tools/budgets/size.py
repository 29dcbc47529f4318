"""Report the wheel's code lines: ``python -m tools.budgets.size``.

A code line is not blank, not a comment and not part of a docstring. Python, C, JavaScript, CSS and
HTML count; generated, vendored and data files do not.
"""

import ast
import io
import re
import sys
import tokenize
from collections import Counter
from pathlib import Path

from tests.harness.commands import process_output
from tests.harness.processes import ROOT

PACKAGE = Path("src/clusterconsensus")
SUFFIXES = {".py", ".c", ".js", ".css", ".html"}
GENERATED_OR_VENDORED = re.compile(r"_pb2(_grpc)?\.py$|/uplot/|/sync/generated/")
COMMENTS = re.compile(r"/\*.*?\*/|<!--.*?-->|^\s*//.*?$", re.DOTALL | re.MULTILINE)
NOT_CODE = {
    tokenize.COMMENT,
    tokenize.NL,
    tokenize.NEWLINE,
    tokenize.INDENT,
    tokenize.DEDENT,
    tokenize.ENDMARKER,
}


def code_lines(suffix, text):
    """Return the number of code lines in the text of one file."""
    if suffix != ".py":
        return sum(bool(line.strip()) for line in COMMENTS.sub("", text).splitlines())
    numbers = set()
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type not in NOT_CODE:
            numbers.update(range(token.start[0], token.end[0] + 1))
    for node in ast.walk(ast.parse(text)):
        match node:
            case ast.Expr(value=ast.Constant(value=str())):  # also the docstring of an attribute
                numbers.difference_update(range(node.lineno, node.end_lineno + 1))
    lines = text.split("\n")
    return sum(bool(lines[number - 1].strip()) for number in numbers)


def lines_by_package(checkout):
    """Count the package's files that git does not ignore, whether committed or not."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", PACKAGE]
    names = process_output(command, cwd=checkout, text=True).split("\0")
    sizes = Counter()
    for name in set(names):  # a file with a merge conflict is listed several times
        path = checkout / name
        if path.suffix in SUFFIXES and path.is_file() and not GENERATED_OR_VENDORED.search(name):
            folders = Path(name).relative_to(PACKAGE).parent.parts
            text = path.read_bytes().decode(errors="replace")
            sizes[folders[0] if folders else "(top level)"] += code_lines(path.suffix, text)
    return sizes


def report(checkout=ROOT):
    """Print the size of each package, and the total."""
    sizes = lines_by_package(checkout)
    if not sizes:
        sys.exit(f"found no source files in {checkout / PACKAGE}")
    for package, lines in sorted(sizes.items()):
        print(f"{package:16}{lines:8,}")
    print(f"the wheel has {sizes.total():,} code lines")


if __name__ == "__main__":
    report()
