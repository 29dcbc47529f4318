"""A method gets a pydantic model with the caller's values, and with the caller's unset fields."""

import asyncio
from types import SimpleNamespace
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from clusterconsensus import InvalidChangeError, Machine, MethodCall, outbox
from clusterconsensus.machine import call, query
from tests.client.typed_helpers import serving
from tests.machine.defaults import logged, taking
from tests.machine.deploys import LOG_ONLY, form_cluster
from tests.machine.helpers import NOW, restarted, through
from tests.participant.helpers import cluster, run
from tests.runtime.duties.outbox_world import simulate


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    id: UUID = Field(default_factory=uuid4)


class People(Machine):
    patches: list[Patch] = []  # noqa: RUF012

    def add(self, patch: Patch) -> list[str]:
        self.patches.append(patch)
        return sorted(patch.model_fields_set)

    @query
    def given(self, *patches: Patch, **named: list[Patch]) -> list[list[str]]:
        return [sorted(each.model_fields_set) for each in sum(named.values(), [*patches])]


ALL = ["email", "id", "name"]


def stored(people):
    return [each.model_dump(exclude_unset=True) for each in people.patches]


@pytest.mark.essential
def test_calls_and_queries_of_members_and_clients_keep_unset_fields(tmp_path):
    async def main():
        async with serving(tmp_path, People()) as (member, client):
            patches = (Patch(name="a"), Patch())
            more = {"more": [Patch(email=None)]}
            expected = [["name"], [], ["email"]]
            for ask in (client.read, member.read, client.call, member.call):
                assert await ask(People.given, *patches, **more) == expected
            assert await anext(client.watch(People.given, *patches, **more)) == expected
            assert await client.call(People.add, patch=patches[0]) == ["name"]
            assert await member.read(lambda people: people.patches[0].id) == patches[0].id

    run(main())


@pytest.mark.slow
def test_equal_calls_keep_their_own_unset_fields_on_all_members_and_in_a_replay(tmp_path):
    same = uuid4()
    patches = [Patch(id=same), Patch(id=same, name=None)] * 50
    expected = [each.model_dump(exclude_unset=True) for each in patches]

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await form_cluster(members, SimpleNamespace(Shop=People))
            await asyncio.gather(*(members["b"].call(People.add, each) for each in patches))
            await members.stop("c")
            await members.start("c", state=People())
            for name in "abc":
                assert await members[name].read(stored) == expected

    run(main())


@pytest.mark.essential
def test_method_of_an_outbox_gets_the_unset_fields_of_its_item():
    class Shop(Machine):
        unpaid: dict[str, Patch] = {}  # noqa: RUF012
        results: list[str] = []  # noqa: RUF012

        def order(self, patch: Patch) -> None:
            self.unpaid["a"] = patch

        @outbox("unpaid")
        def charged(self, key: str, patch: Patch, result: str) -> None:
            self.results += patch.model_dump(exclude_unset=True)

    async def scenario(members):
        await members["a"].call(Shop.order, Patch(name="a"))
        await asyncio.sleep(1)
        assert await members.results() == ["name"]

    simulate(scenario, kind=Shop)


def test_snapshot_keeps_the_unset_fields_of_a_stored_argument():
    people = People()
    through(people, People.add, Patch(name="a"))
    assert stored(restarted(people)) == [{"name": "a"}]


def test_model_keeps_the_defaults_of_a_caller_with_another_class(tmp_path):
    class OtherPatch(BaseModel):
        email: str = "default of the client"
        phone: str = ""

    def add(self, patch: OtherPatch) -> list[str]: ...

    async def main():
        async with serving(tmp_path, People()) as (member, client):
            assert await client.call(add, OtherPatch()) == []
            assert await member.read(lambda people: people.patches[0].email) == OtherPatch().email

    run(main())


def test_models_in_json_with_text_keys_keep_their_unset_fields():
    machine = taking(dict[int, Patch])
    change = logged(machine, [], {"value": {"17": {"name": "a"}}})
    assert machine.apply(change, NOW)[0][17].model_fields_set == {"name"}


def test_commit_event_shows_only_the_callers_arguments():
    _, change = call(People(), People.add, [Patch(name="a")], {})
    event = MethodCall(change, People())
    assert event[2] == {}
    assert event.arguments["patch"].model_fields_set == {"name"}


def test_class_with_its_own_apply_gets_only_the_callers_arguments(tmp_path):
    class Own(People, atomic_since=None):
        def apply(self, change, context):
            return list(change[2])

    async def main():
        async with serving(tmp_path, Own()) as (member, client):
            for caller in (member, client):
                assert await caller.call(Own.add, patch=Patch()) == ["patch"]

    run(main())


@pytest.mark.parametrize("unset", [5, [["name"]], [[["name"], [[None]]]]])
def test_malformed_list_of_unset_fields_is_rejected(unset):
    machine = taking(Patch)
    with pytest.raises(InvalidChangeError):
        machine.apply(logged(machine, [{}], {"(unset)": unset}), NOW)
