"""The report of the wheel's code lines."""

import pytest

from tests.harness.commands import run_process
from tools.budgets.size import PACKAGE, code_lines, report

PYTHON = '''"""A docstring
of two lines."""

import os  # 1

# A comment.
TEXT = """2

3"""
"""The docstring of an attribute."""
print(  # 4
    os,  # 5
)  # 6
'''


@pytest.mark.parametrize(
    ("suffix", "text", "expected"),
    [
        (".py", PYTHON, 6),
        (".c", "/* a\n b */\nint a; // c\n\n  // d\nint b;\n", 2),
        (".html", "<!-- a\n b -->\n<p>\n", 1),
    ],
)
def test_blank_lines_comments_and_docstrings_are_not_counted(suffix, text, expected):
    assert code_lines(suffix, text) == expected


@pytest.fixture
def checkout(tmp_path):
    run_process(["git", "init", "--quiet", tmp_path], check=True)
    return tmp_path


def test_report_omits_generated_vendored_and_ignored_files(checkout, capsys):
    counted = ["a.py", "store/deep/b.py", "admin/c.js"]
    omitted = ["ignored.py", "d_pb2.py", "d_pb2_grpc.py", "e.pyi", "uplot/f.js", "g.txt", "../h.py"]
    for name in counted + omitted:
        (checkout / PACKAGE / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / PACKAGE / name).write_text("a = 1\n")
    (checkout / ".gitignore").write_text("ignored.py\n")
    report(checkout)
    assert "has 3 code lines" in capsys.readouterr().out


def test_checkout_without_source_fails(checkout):
    with pytest.raises(SystemExit, match="found no source files"):
        report(checkout)
