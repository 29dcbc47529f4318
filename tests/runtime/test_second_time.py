"""A problem that has ended is reported again when it returns, and a failure always stops."""

import asyncio
from unittest.mock import MagicMock

import pytest

from clusterconsensus.errors import DiskFullError, OutOfFilesError
from clusterconsensus.runtime.callbacks import Callbacks
from clusterconsensus.runtime.driver import Driver


def test_each_overflow_of_the_callbacks_is_logged_once(caplog):
    async def main():
        callbacks = Callbacks(2)
        for overflows in (1, 2):
            for _ in range(10):
                callbacks.call(asyncio.sleep, 0)
            await callbacks.aclose()
            assert caplog.text.count("the event handler lags") == overflows

    asyncio.run(main())


def test_each_shortage_and_its_end_are_reported_once():
    driver, full, files = MagicMock(shortage=None), DiskFullError("full"), OutOfFilesError("files")
    for error in (None, full, full, None, None, full, files, files, None):
        Driver.note_shortage(driver, error)
    reported = [each.args[0].code for each in driver.publish.call_args_list]
    assert reported == [full.code, full.code, files.code]
    assert driver._logger.warning.call_count == 2


def test_failure_is_passed_on_although_logging_and_stopping_lack_memory():
    driver = MagicMock(error=None)
    driver._logger.critical.side_effect = driver._stop.side_effect = MemoryError
    with pytest.raises(MemoryError):
        Driver.fail(driver, MemoryError())
    driver._stop.assert_called_once()
    assert "ran out of memory" in str(driver._on_failed.call_args.args[0])
