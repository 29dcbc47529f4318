"""Every error of the store keeps its code, and reaches a client as the same class."""

import pytest

from clusterconsensus import ApplyError, calls
from clusterconsensus.store.model import errors
from tests.support.error_table import check_attributes, defined_in, example


@pytest.mark.parametrize("kind", defined_in(errors))
def test_error_has_its_row_and_survives_the_log_and_a_response(kind):
    check_attributes(kind)
    from_log = errors.refusal(ApplyError(kind.__name__, "no apples"))
    for found in (from_log, calls.error(calls.failure(example(kind)))):
        assert (type(found), str(found)) == (kind, "no apples")
