"""``replay`` demands ``since_version`` for an edit that retires a field of an outbox's items."""

import asyncio

import pytest

from clusterconsensus.cli.replay.duties import _retired_field
from clusterconsensus.cli.replay.messages import Duty
from clusterconsensus.machine.methods.outboxes import outboxes_of
from tests.cli.replay_oracle import Rollout

SHOP = """
from dataclasses import dataclass

from clusterconsensus import Machine, outbox

@dataclass
class Mail:
    to: str
    {field}

class Shop(Machine, {declaration}):
    unsent: dict[str, Mail] = {{}}

    def queue(self, key: str, mail: Mail) -> None:
        self.unsent[key] = mail

    @outbox("unsent", since_version={since_version})
    def sent(self, key: str, mail: Mail, result: bool) -> None:
        pass
"""
OLD = SHOP.format(field="campaign: str = ''", declaration="version=1", since_version=1)
RETIRING = "version=2, retired=['Mail.campaign']"


@pytest.mark.parametrize(
    ("since_version", "is_harmful"),
    [
        pytest.param(1, True, marks=pytest.mark.essential),
        pytest.param(2, False, marks=pytest.mark.slow),
    ],
)
def test_retired_field_passes_only_if_its_deploy_is_harmless(
    since_version, is_harmful, tmp_path, monkeypatch
):
    async def scenario(cluster):
        await cluster.call([["queue", "x", {"to": "ada", "campaign": "spring"}]])
        await cluster.keep_data(1, "running")
        for name in "abc":
            await cluster.stop(name)
            assert await cluster.start(name, cluster.imported(1)) is None
            await asyncio.sleep(3)
            await cluster.lead("a")
            shop = await cluster.processes["a"].run(lambda member: member.read(lambda it: it))
            [declared] = outboxes_of(shop)
            if shop.unsent and cluster.status("a").state_version >= declared.since_version:
                await cluster.call([["sent", "x", {"to": "ada"}, True]])
                await cluster.snapshot()
                await asyncio.sleep(5)
            if cluster.divergences:
                return
        assert not await cluster.processes["a"].run(lambda it: it.read(lambda shop: shop.unsent))

    new = SHOP.format(field="", declaration=RETIRING, since_version=since_version)
    cluster = Rollout(tmp_path, monkeypatch, [OLD, new])
    cluster.run(scenario)
    status, output = cluster.replay(1, "running")
    assert bool(cluster.divergences) == is_harmful
    assert status == int(is_harmful), output
    assert ("since_version=2" in output and "Mail.campaign" in output) == is_harmful


@pytest.mark.parametrize(
    ("before", "after", "retired"),
    [
        ("Mail.to", "Mail.to Mail.subject", ""),
        ("Mail.to", "Letter.to", ""),
        ("Mail.to Mail.cc", "Letter.to", "Mail.cc"),
        ("Mail.name Sender.host", "Mail.host Sender.name", "Mail.name"),
        ("Mail.name Sender.name", "Mail.name", "Sender.name"),
    ],
)
def test_field_counts_as_retired_unless_its_record_or_a_renamed_one_has_it(before, after, retired):
    def duty(names):
        fields = tuple(tuple(each.split(".")) for each in names.split())
        return Duty("sent", 1, "unsent", fields=fields)

    assert _retired_field(duty(before), duty(after)) == retired
