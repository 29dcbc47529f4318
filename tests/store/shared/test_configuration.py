"""Every argument of a shared store reaches its member, and every message keeps its fields."""

import asyncio
import contextlib
import inspect
import itertools
import json
import os
import typing
from unittest.mock import MagicMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from clusterconsensus import Participant, Settings, Tls
from clusterconsensus.storage import endpoint
from clusterconsensus.store import HistoryRetention, SharedStore, Store, shared
from clusterconsensus.store.shared import config as config_module
from clusterconsensus.store.shared.config import MemberConfig
from clusterconsensus.store.shared.process import bootstrap, messages
from clusterconsensus.transport.asgi.listener import listen_unix
from tests.support.patience import PATIENCE
from tests.support.samples import markers, received, sample, variations

TLS = Tls(certificate="/certificate", key="/key", authority="/authority", member_name="{id}.test")
ARGUMENTS = {
    "member": "b",
    "members": {"a": "127.0.0.1:1", "b": "127.0.0.1:2"},
    "directory": "/nowhere",
    "cluster": "shop",
    "window": HistoryRetention(revisions=3, seconds=4.5, bytes=None),
    "quota_bytes": 5000,
    "tls": TLS,
    "settings": Settings(retry_seconds=6.5),
    "admin": "127.0.0.1:7",
    "others": {"a": "127.0.0.1:8"},
    "probes": "127.0.0.1:9",
    "listen": "127.0.0.1:10",
    "plain_text": True,
}
"""A value for each argument that is plain data. No member is started with them."""
NOT_SENT = {"shared", "directory_timeout", "transport", "beside", "event_handler", "environment"}
CONFIG = MemberConfig(**ARGUMENTS)

MESSAGES = {
    "Hello": "generation pid group is_new network",
    "Offer": "type=offer",
    "Attached": "type=attached pid generation must_yield",
    "Lost": "type=lost",
    "Started": "type=started",
    "Refused": "type=refused failure",
    "Stopping": "type=stopping successor must_yield",
    "Wanted": "type=wanted problem",
    "Log": "type=log name level text",
}
"""The keys of each message. Workers and members of other versions depend on them."""
ADDED_LATER = {"network": "", "must_yield": False}
"""The fields that older versions do not send, and what their absence means."""
KINDS = (messages.Hello, messages.Offer, *typing.get_args(messages.Notice))


@pytest.fixture
def parts(monkeypatch):
    """Replace what a configuration creates."""
    parts = Mock()
    [member] = (name for name, found in vars(config_module).items() if found in Store.__mro__)
    monkeypatch.setattr(config_module, member, parts.store)
    monkeypatch.setattr(config_module, "default_transport", parts.transport)
    monkeypatch.setattr(config_module, "check_protection", parts.check_protection)
    monkeypatch.setattr("clusterconsensus.store.shared.config.Admin", parts.admin)
    return parts


def test_every_argument_is_sent_or_known_to_stay_in_the_worker():
    assert {*ARGUMENTS} == {*MemberConfig.__struct_fields__} == {*markers(SharedStore)} - NOT_SENT


@pytest.mark.parametrize(("mode", "runner"), [("process", "Launcher"), (True, "Candidate")])
def test_both_modes_get_every_argument(mode, runner, parts, monkeypatch):
    monkeypatch.setattr(shared, runner, parts.runner)
    Store(**ARGUMENTS, shared=mode)
    assert parts.runner.call_args.args[0] == CONFIG


def test_code_reaches_a_member_in_the_worker(parts, monkeypatch):
    monkeypatch.setattr(shared, "Candidate", parts.runner)
    code = {"event_handler": Mock(), "environment": Mock(), "transport": Mock()}
    Store("b", members=CONFIG.members, directory="/nowhere", shared=True, beside=print, **code)
    _, make, _, services = parts.runner.call_args.args
    parts.store.reset_mock()
    make()
    assert (
        received(parts.store, Store).items() >= (code | {"transport": code["transport"]()}).items()
    )
    assert [*services.values()] == [print]


def changed_configurations():
    """Yield configurations that each differ from ``CONFIG`` in one value, at any depth."""
    for name in ("settings", "window"):
        for _, value in variations(getattr(CONFIG, name)):
            yield replace(CONFIG, **{name: value})
    files = {name: getattr(TLS, name) for name in markers(Tls)}
    for name, value in files.items():
        yield replace(CONFIG, tls=Tls(**files | {name: f"{value}2"}))
    for name in ("members", "others"):
        yield replace(CONFIG, **{name: {"b": "127.0.0.1:11"}})
    yield from dict(variations(CONFIG, without=("tls", "members", "others"))).values()


def test_every_value_reaches_the_process_and_distinguishes_generations():
    configs = [CONFIG, *changed_configurations()]
    generations = [*map(messages.generation_of, configs)]
    assert len({*generations}) == len(configs)
    for config, generation in zip(configs, generations, strict=True):
        line = messages.encode(messages.Hello(generation, 1, 2, True))
        assert messages.decode(line, messages.Hello).generation.decode_config() == config


@pytest.mark.parametrize("unset", [(), ("listen",), ("plain_text",), ("listen", "plain_text")])
def test_member_and_transport_get_every_argument(unset, parts):
    given = {name: value for name, value in ARGUMENTS.items() if name not in unset}
    MemberConfig(**given).make_store()
    of_listeners = ("admin", "others", "probes", "listen", "plain_text")
    expected = {name: value for name, value in given.items() if name not in of_listeners}
    expected |= dict.fromkeys(("transport", "event_handler", "environment"))
    if len(unset) < 2:
        parts.transport.assert_called_once_with(
            "127.0.0.1:2",
            listen=given.get("listen"),
            tls=TLS,
            settings=CONFIG.settings,
            plain_text="plain_text" in given,
        )
        expected |= {"transport": parts.transport.return_value, "tls": None}
    assert received(parts.store, Store) == expected


@pytest.mark.parametrize("unset", [None, "admin", "probes"])
def test_admin_listener_gets_every_argument(unset, parts):
    config = replace(CONFIG, **{unset: None} if unset else {})
    [service] = config.services().values()
    service("the store")
    parts.admin.assert_called_once_with(
        "the store",
        address=config.admin,
        probe_address=config.probes,
        others=config.others,
        tls=TLS,
        plain_text=True,
    )


def test_store_gives_every_argument_to_its_participant_and_its_housekeeping(monkeypatch):
    participant, housekeeping = MagicMock(), Mock()
    module = inspect.getmodule(Store.__init__)
    monkeypatch.setattr(module, "Participant", participant)
    monkeypatch.setattr(module, "Housekeeping", housekeeping)
    monkeypatch.setattr(module, "StoreService", Mock())
    given = markers(Store, without=("tls", "shared", "window", "quota_bytes"))
    Store(**given, window=CONFIG.window, quota_bytes=5000)
    assert received(participant, Participant).items() >= given.items()
    limits = {"retention": CONFIG.window, "quota_bytes": 5000}
    assert housekeeping.call_args.kwargs.items() >= limits.items()


def test_every_message_keeps_its_keys_and_values():
    found = {}
    for kind in KINDS:
        message = sample(kind)
        fields = json.loads(messages.encode(message))
        keys = (f"type={value}" if key == "type" else key for key, value in fields.items())
        found[kind.__name__] = " ".join(keys)
        assert messages.decode(messages.encode(message), kind) == message
        absent = {name: ADDED_LATER[name] for name in fields.keys() & ADDED_LATER}
        older = {name: value for name, value in fields.items() if name not in absent}
        line = json.dumps(older | {"of_a_newer_version": 1}).encode()
        assert messages.decode(line, kind) == replace(message, **absent)
    assert found == MESSAGES
    assert messages.encode(messages.Lost()) == bootstrap.LOST
    for name in ("FOLDER", "ATTACH_SOCKET", "CLAIM"):
        assert getattr(bootstrap, name) == getattr(endpoint, name)
    assert all(each.value == each.name.lower() for each in messages.Problem)


def test_worker_describes_itself_to_a_process_that_is_already_there(tmp_path):
    """The test plays the member's process, and ends the first connection."""
    options = {"member": "a", "members": {"a": "127.0.0.1:0"}, "cluster": "store"}
    options["directory"] = str(tmp_path)
    (tmp_path / "workers").mkdir()

    async def main():
        hellos, numbers = asyncio.Queue(), itertools.count()

        async def attach(reader, writer):
            with contextlib.closing(writer):
                hello = messages.decode(await reader.readline(), messages.Hello)
                writer.write(messages.encode(messages.Started()))
                hellos.put_nowait(hello)
                if next(numbers):
                    await reader.read()

        listener = listen_unix(str(tmp_path / "workers/attach"))
        server = await asyncio.start_unix_server(attach, sock=listener)
        async with asyncio.timeout(PATIENCE), server, Store(**options, shared="process"):
            return [msgspec.structs.asdict(await hellos.get()) for _ in range(2)]

    expected = {
        "generation": messages.generation_of(MemberConfig(**options)),
        "pid": os.getpid(),
        "group": os.getpgrp(),
        "network": messages.network(),
    }
    assert asyncio.run(main()) == [expected | {"is_new": True}, expected | {"is_new": False}]
