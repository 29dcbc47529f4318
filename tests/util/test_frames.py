"""A fork never starts a garbage collection."""

import gc

import pytest

from clusterconsensus.util.frames import no_collection


@pytest.mark.parametrize("is_enabled", [False, True])
def test_collector_is_off_only_within_the_block(request, is_enabled):
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    (gc.enable if is_enabled else gc.disable)()
    with no_collection():
        assert not gc.isenabled()
    assert gc.isenabled() == is_enabled
