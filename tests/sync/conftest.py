"""Fixtures for the blocking store."""

import pytest

from clusterconsensus import sync
from tests.sync.helpers import served


@pytest.fixture(params=["embedded", "remote"])
def store(request, tmp_path):
    with served(tmp_path) as (member, address), sync.StoreClient([address]) as client:
        member.get("ready")
        yield member if request.param == "embedded" else client
