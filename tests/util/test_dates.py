"""A module that is imported under freezegun keeps none of its classes."""

import sys

import pytest

from tests.harness.commands import process_output

PROGRAM = """
import datetime, sys
import clusterconsensus
from freezegun import api, freeze_time

with freeze_time("2030-01-01"):  # this runs the lazy imports
    import clusterconsensus.jobs.tasks.task, clusterconsensus.sync.log_values

def has_fake(value):
    if type(value) is dict:
        return has_fake([*value.items()])
    if type(value) in (tuple, list, set, frozenset):
        return any(map(has_fake, value))
    return value is api.FakeDate or value is api.FakeDatetime

for name, module in [*sys.modules.items()]:
    if name.startswith("clusterconsensus."):
        for key, value in vars(module).items():
            if not key.startswith("__") and has_fake(value):
                print(name, key)

class Diary(clusterconsensus.Machine):
    times: dict[datetime.date, datetime.datetime] = {}

clusterconsensus.machine.base.check_machine(Diary())
"""


@pytest.mark.slow
def test_dates_are_supported_after_an_import_under_frozen_time():
    assert process_output([sys.executable, "-c", PROGRAM], text=True) == ""
