"""The adapter stays small."""

from pathlib import Path

from clusterconsensus.celery import transport
from tests.budgets.size import code_lines


def test_package_has_at_most_a_thousand_code_lines():
    paths = Path(transport.__file__).parent.rglob("*.py")
    assert sum(code_lines(".py", path.read_text()) for path in paths) <= 1000
