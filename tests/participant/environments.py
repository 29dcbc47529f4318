"""States and variables for the tests of ``from_env`` and ``serve --state``."""

import os
from contextlib import contextmanager
from unittest.mock import patch

from clusterconsensus import Machine, StateFailedError, query
from tests.participant.helpers import Book


class Till(Machine):
    sold: int = 0

    def sell(self, count: int) -> int:
        self.sold += count
        return self.sold

    @query
    def total(self) -> int:
        return self.sold


class Failing(Book):
    """A state whose member stops at its first change."""

    def apply(self, change, context):
        raise StateFailedError("the volume is gone")


def environment(**given):
    """Return this process's environment, with exactly these variables of the library."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith("CLUSTERCONSENSUS_")}
    return kept | {f"CLUSTERCONSENSUS_{k.upper()}": str(v) for k, v in given.items()}


@contextmanager
def variables(**given):
    with patch.dict(os.environ, environment(**given), clear=True):
        yield


def tls_of(certificates, owner):
    """Return the variables for a certificate that ``certs cluster`` has created."""
    return {
        "certificate": certificates / f"{owner}.pem",
        "key": certificates / f"{owner}.key",
        "authority": certificates / "authority.pem",
    }


def contents(directory):
    """Return everything in a directory, to show that nothing was written."""
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}
