"""The example of the guide to atomic calls."""

import pytest

from tests.support.documents import example


def test_failed_transfer_is_undone():
    names = {"__name__": __name__}
    exec(example("atomic/class"), names)
    bank = names["Bank"]()
    with pytest.raises(KeyError):
        bank.transfer("ada", "nobody", 60)
    assert bank.accounts["ada"].cents == 100
