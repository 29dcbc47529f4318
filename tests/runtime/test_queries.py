"""No query runs on a copy of the state that is diverged, undefined or being replaced."""

import pytest

from clusterconsensus import DivergedError
from clusterconsensus.consensus.messages import Condition
from clusterconsensus.runtime.queries import Hindrance
from tests.participant.helpers import cluster, run


@pytest.mark.parametrize(
    ("owner", "attribute", "value", "hindrance"),
    [
        ("local", "condition", Condition.DIVERGED, Hindrance.REPAIR),
        ("applier", "failure", "the install has failed", Hindrance.REPAIR),
        ("applier", "installing", True, Hindrance.INSTALL),
    ],
)
def test_unusable_copy_is_not_read(tmp_path, monkeypatch, owner, attribute, value, hindrance):
    async def main():
        async with cluster(tmp_path, "a") as held:
            member = held["a"]
            await member.submit(["x", 1])
            driver = member.client_access.driver()
            owners = {"local": driver.replica.local, "applier": driver.parts.applier}
            read_states = []
            verdicts = []
            with monkeypatch.context() as patch:
                patch.setattr(owners[owner], attribute, value)
                assert driver.queries.try_run(read_states.append) is hindrance
                driver.queries.when_readable(None, verdicts.append)
                if hindrance is Hindrance.REPAIR:
                    with pytest.raises(DivergedError):
                        await member.read(read_states.append, consistency="local")
            assert read_states == []
            await member.read(read_states.append, consistency="local")
            driver.queries.when_readable(None, verdicts.append)
            assert read_states == [member.state]
            assert verdicts == [False, True]

    run(main())


def test_result_of_a_query_is_not_inspected(tmp_path):
    class LazyProxy:
        @property
        def __class__(self):
            raise AssertionError("the proxy was evaluated")

    async def main():
        async with cluster(tmp_path, "a") as held:
            proxy = LazyProxy()
            assert await held["a"].read(lambda _: proxy) is proxy

    run(main())
