"""The adapter's import contract for single names, which import-linter cannot express."""

import re
from pathlib import Path

import clusterconsensus.celery

QUEUE_INTERNALS = re.compile(r"\b(QueueKeys|entry_name|Settle|Verdict)\b")


def test_adapter_neither_builds_the_keys_of_a_queue_nor_settles_its_entries():
    sources = list(Path(clusterconsensus.celery.__file__).parent.rglob("*.py"))
    assert sources
    assert [path.name for path in sources if QUEUE_INTERNALS.search(path.read_text())] == []
