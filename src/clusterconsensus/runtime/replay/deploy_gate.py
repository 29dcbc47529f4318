"""Keeps a call out of the log if it would stop the cluster during a rolling deploy.

A member stops at a call that its ``Machine`` class does not accept. So members exchange the
interfaces of their classes, and the master replaces a call by a rejection unless a majority of the
voters accepts it, or no voter is known to object. This protects availability only. While all
interfaces are equal, no call is checked.

The master also adds the submitter's method signatures to each group of calls (``SignedGroup``).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

import msgspec

from clusterconsensus.codec.msgpack import MsgpackCodec
from clusterconsensus.consensus.messages import Group, MachineInterface
from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.replica_state import OLDEST_LEVEL
from clusterconsensus.consensus.sessions import (
    SignedGroup,
    decode_requests,
    encode_requests,
    is_well_formed,
)
from clusterconsensus.consensus.types import ITSELF, Ballot, Incarnation
from clusterconsensus.machine.base import CHECKED_LEVEL, REJECTED, Machine, resolve
from clusterconsensus.machine.guard import MAX_REASON_CHARACTERS, is_call
from clusterconsensus.machine.interface import Interface, interface_of
from clusterconsensus.printable import printable
from clusterconsensus.runtime.host import Host

_encode = msgspec.msgpack.Encoder().encode
_split_call = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw, msgspec.Raw]).decode


class DeployGate:
    """The interfaces of all members of one cluster. Inactive unless the state is a ``Machine``."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._max_bytes = max(host.settings.max_batch_bytes, host.settings.max_change_bytes)
        self._local = host.parts.replica.local
        self._applier = applier = host.parts.applier
        state = applier.state
        self._machine = state if isinstance(state, Machine) and applier.guarded_apply else None
        self._own = {} if self._machine is None else interface_of(type(self._machine))
        self._encoded = msgspec.msgpack.encode(self._own)
        self._differing: dict[Incarnation, Interface] = {}
        self._known: set[Incarnation] = set()
        self._informed: set[Incarnation] = set()
        """The members that have confirmed this member's interface."""
        self._ballot: Ballot | None = None
        self._timer: asyncio.TimerHandle | None = None

    def announce(self) -> None:
        """Send the interface to each member that has not confirmed it, now and periodically."""
        if self._machine is None:
            return
        everyone = self._local.log.configuration.everyone
        for name in everyone:
            self._inform(name)
        self._known.intersection_update(everyone)
        self._informed.intersection_update(everyone)
        self._differing = {name: each for name, each in self._differing.items() if name in everyone}
        if self._timer is not None:
            self._timer.cancel()
        seconds = self._host.settings.retry_seconds
        self._timer = asyncio.get_running_loop().call_later(seconds, self.announce)

    def _inform(self, member: Incarnation) -> None:
        local = self._local
        if member == local.name or member in self._informed:
            return
        level = (
            self._host.parts.replica.master.feature_level if local.leads else local.cluster_level
        )
        # Older versions reject the message, which over HTTP also drops the connection.
        if (level if level > OLDEST_LEVEL else self._applier.level) >= CHECKED_LEVEL:
            self._host.messenger.send(member, MachineInterface(self._encoded, False))

    def before_submit(self, master: Incarnation, group: Group) -> Group:
        """Return the group to submit. Until the master confirms this member's interface, send it
        ahead of every group, so that no call is signed with the interface of an earlier version.
        """
        if master == ITSELF:
            return self.screen(group)
        if self._machine is not None:
            is_new = self._ballot != self._local.promised
            if is_new:  # the master may have restarted
                self._ballot = self._local.promised
                self._informed.discard(master)
            # A master that announces no level may be an older version, so try it only once.
            if is_new or self._local.cluster_level >= CHECKED_LEVEL:
                self._inform(master)
        return group

    def stop(self) -> None:
        """Stop announcing."""
        self._machine = None
        if self._timer is not None:
            self._timer.cancel()

    def on_interface(self, source: Incarnation, message: MachineInterface) -> None:
        """Record the interface of another member, and respond with this member's."""
        if self._machine is None:
            return
        self._known.add(source)
        self._differing.pop(source, None)
        if message.methods != self._encoded:
            with contextlib.suppress(msgspec.MsgspecError, ValueError, RecursionError):
                self._differing[source] = msgspec.msgpack.decode(message.methods, type=Interface)
        if message.is_response:
            self._informed.add(source)
        else:
            self._host.messenger.send(source, MachineInterface(self._encoded, True))

    def screen(self, group: Group, source: Incarnation | None = None) -> Group:
        """Return the group to append, with rejections in place of calls that lack a majority.

        Arguments:
            source: The member that submitted the group; by default this one.
        """
        if self._machine is None or not self._local.leads or not is_well_formed(group):
            return group
        caller = self._interface(source or self._local.name)
        if self._differing:
            for characters in (MAX_REASON_CHARACTERS, 0):  # omit the reasons if they do not fit
                if screened := self._rewrite(group, partial(self._screen, caller, characters)):
                    group = screened
                    break
        return self._sign(group, caller) if caller else group

    def _interface(self, member: Incarnation) -> Interface | None:
        is_known = member == self._local.name or member in self._known
        return self._differing.get(member, self._own) if is_known else None

    def _rewrite(self, group: Group, convert: Callable[[bytes], bytes]) -> Group | None:
        """Convert each call of a group. Return None if the result is too large for an entry."""
        body = encode_requests(
            [
                convert(request) if isinstance(request, bytes) else list(map(convert, request))
                for request in decode_requests(group.body)
            ]
        )
        if len(body) > max(len(group.body), self._max_bytes):
            return None
        return msgspec.structs.replace(group, body=body)

    def _sign(self, group: Group, caller: Interface) -> Group:
        if type(self._applier.codec) is not MsgpackCodec:
            return group
        names: dict[str, None] = {}
        with contextlib.suppress(msgspec.MsgspecError, ValueError, RecursionError):
            for request in decode_requests(group.body):
                for data in [request] if isinstance(request, bytes) else request:
                    names[_split_call(data)[0]] = None
        signatures = _encode(
            {name: _encode(caller[name].signature) for name in names if name in caller}
        )
        if len(group.body) + len(signatures) > self._max_bytes:
            return group
        return SignedGroup(
            group.session, group.acked_below, group.first, group.count, group.body, signatures
        )

    def _screen(self, caller: Interface | None, characters: int, data: bytes) -> bytes:
        codec, voters = self._applier.codec, self._local.log.voters
        with contextlib.suppress(Exception):  # a custom codec may fail in any way
            if not is_call(codec.decode_change(data)):
                return data
            verdicts = {
                name: self._objection(interface, caller, data)
                for name in voters
                if (interface := self._interface(name)) is not None
            }
            objections = [(name, why) for name, why in verdicts.items() if why]
            if objections and len(verdicts) - len(objections) < majority_size(len(voters)):
                name, why = objections[0]
                reason = printable(
                    f"member {name.partition('@')[0]!r} runs another version of the class, so "
                    f"finish or roll back the deploy first: {why}",
                    MAX_REASON_CHARACTERS,
                )
                rejection = codec.encode_change([REJECTED, [reason[:characters]], {}])
                codec.decode_change(rejection)
                return rejection
        return data

    def _objection(self, interface: Interface, caller: Interface | None, data: bytes) -> str:
        """Return why a member with this interface would not accept a call, or ""."""
        name, args, named = change = self._applier.codec.decode_change(data)
        theirs, written = interface.get(name), (caller or {}).get(name)
        if theirs is None:
            return f"it has no method {name!r}"
        try:
            if self._machine is not None and theirs == self._own.get(name):
                resolve(self._machine, change, _encode((written or theirs).signature))
                return ""
            theirs.check((written or theirs).signature, args, named)
        except Exception as error:
            return str(error) or type(error).__name__
        if written and written.type_error(args, named):
            return ""  # the caller's class accepted the call, so a validator converts the value
        return theirs.type_error(args, named)
