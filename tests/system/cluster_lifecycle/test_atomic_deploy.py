"""Three members under load go from the last release to an atomic class, and are killed."""

import asyncio

import pytest

from tests.support.patience import eventually
from tests.system.cluster_lifecycle.bank_member import ACCOUNTS, OPENING_CENTS
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, ask, run, unpacked

pytestmark = pytest.mark.slow


def test_class_with_a_bug_adopts_the_keyword_and_keeps_its_books(tmp_path, tmp_path_factory):
    async def restart(group, name):
        await group.kill(name)
        await group.start(name)
        await ask(group, name, "fail")

    async def story(group):
        group.program = "tests.system.cluster_lifecycle.bank_member"
        group.arguments = {"members": group.addresses, "is_atomic": False}
        group.sources = dict.fromkeys("abc", group.old)
        await asyncio.gather(*map(group.start, "abc"))
        await ask(group, "a", "fail")

        group.arguments["is_atomic"] = True
        for name in "abc":
            books = [await ask(group, each, "books") for each in "abc"]
            assert {(each["version"], each["divergences"]) for each in books} == {(1, 0)}
            group.sources[name] = SOURCE
            await restart(group, name)

        async def is_in_force():
            return (await ask(group, "a", "books"))["version"] == 2

        await eventually(is_in_force)
        total = (await ask(group, "a", "books"))["total"]
        assert total < ACCOUNTS * OPENING_CENTS  # the plain class has lost money

        await ask(group, "b", "fail")
        await ask(group, "b", "snapshot")
        for name in "bac":
            await restart(group, name)
        for name in "abc":
            await ask(group, name, "pause")
        a, restored, replayed = [await ask(group, name, "books") for name in "abc"]
        assert restored["snapshot_seq"] > replayed["snapshot_seq"]
        assert a["text"] == restored["text"] == replayed["text"]
        assert {(each["total"], each["divergences"]) for each in (a, restored, replayed)} == {
            (total, 0)
        }

    run(tmp_path, "abc", unpacked(PREVIOUS.commit, tmp_path_factory), story, patience=3)
