"""Keeps a call out of the log if it would stop the cluster during a rolling deploy.

A member stops at a call that its ``Machine`` class does not accept. So members exchange the
interfaces of their classes, and the master replaces a call by a rejection unless a majority of the
voters accepts it, or no voter is known to object. This protects availability only. While all
interfaces are equal, no call is checked.

The master also signs calls that were submitted before their member knew the feature level.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

import msgspec

from clusterconsensus.codec.msgpack import LEVEL_4_PREFIX, MsgpackCodec
from clusterconsensus.consensus.messages import Group, MachineInterface
from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.replica_state import OLDEST_LEVEL
from clusterconsensus.consensus.sessions import decode_requests, encode_requests, is_well_formed
from clusterconsensus.consensus.types import Incarnation
from clusterconsensus.machine.base import CHECKED_LEVEL, REJECTED, Machine, resolve
from clusterconsensus.machine.guard import MAX_REASON_CHARACTERS, is_call, sign
from clusterconsensus.machine.interface import Interface, interface_of
from clusterconsensus.machine.methods import SIGNATURE_KEY, decode_signature
from clusterconsensus.printable import printable
from clusterconsensus.runtime.host import Host


class DeployGate:
    """The interfaces of all members of one cluster. Inactive unless the state is a ``Machine``."""

    def __init__(self, host: Host) -> None:
        self._host = host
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
        self._timer: asyncio.TimerHandle | None = None

    def announce(self) -> None:
        """Send the interface to each member that has not confirmed it, now and periodically."""
        if self._machine is None:
            return
        local, applied_level = self._local, self._applier.level
        level = (
            self._host.parts.replica.master.feature_level if local.leads else local.cluster_level
        )
        everyone = local.log.configuration.everyone
        # Older versions would report the message as garbled.
        if (level if level > OLDEST_LEVEL else applied_level or CHECKED_LEVEL) >= CHECKED_LEVEL:
            for name in everyone:
                if name != local.name and name not in self._informed:
                    self._host.messenger.send(name, MachineInterface(self._encoded, False))
        self._known.intersection_update(everyone)
        self._informed.intersection_update(everyone)
        self._differing = {name: each for name, each in self._differing.items() if name in everyone}
        if self._timer is not None:
            self._timer.cancel()
        seconds = self._host.settings.retry_seconds
        self._timer = asyncio.get_running_loop().call_later(seconds, self.announce)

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
        if (
            caller
            and type(self._applier.codec) is MsgpackCodec
            and self._host.parts.replica.master.rules_level() >= CHECKED_LEVEL
        ):
            group = self._rewrite(group, partial(self._sign, caller)) or group
        if self._differing:
            for characters in (MAX_REASON_CHARACTERS, 0):  # omit the reasons if they do not fit
                if screened := self._rewrite(group, partial(self._screen, caller, characters)):
                    return screened
        return group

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
        if len(body) > max(len(group.body), self._host.settings.max_batch_bytes):
            return None
        return msgspec.structs.replace(group, body=body)

    def _sign(self, caller: Interface, data: bytes) -> bytes:
        if not data.startswith(LEVEL_4_PREFIX):
            with contextlib.suppress(Exception):  # a rejection, or not a call at all
                method = caller[self._applier.codec.decode_change(data)[0]]
                return sign(self._applier.codec, data, msgspec.msgpack.encode(method.signature))
        return data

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
        theirs = interface.get(name)
        if theirs is None:
            return f"it has no method {name!r}"
        try:
            if self._machine is not None and theirs == self._own.get(name):
                resolve(self._machine, change)
                return ""
            signed = named.pop(SIGNATURE_KEY, None)
            theirs.check(decode_signature(signed) if signed else theirs.signature, args, named)
        except Exception as error:
            return str(error) or type(error).__name__
        if caller and name in caller and caller[name].type_error(args, named):
            return ""  # the caller's class accepted the call, so a validator converts the value
        return theirs.type_error(args, named)
