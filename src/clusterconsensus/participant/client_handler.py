"""Answers the calls of clients that are no members, by the participant's own methods."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import TYPE_CHECKING, Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import (
    ApplyError,
    ConsensusError,
    InvalidChangeError,
    QueryError,
    SettingsError,
)

if TYPE_CHECKING:
    from clusterconsensus.participant.participant import Participant


class ParticipantClientHandler:
    """Implements ``transport.base.ClientHandler`` for one participant."""

    def __init__(self, participant: Participant[Any]) -> None:
        self._participant = participant
        self._answers_to: dict[type[Any], Callable[[Any, str], Awaitable[object]]] = {
            calls.Submit: self._submit,
            calls.OpenSession: lambda call, caller: participant._open_session(
                call.client, caller, call.timeout_seconds
            ),
            calls.CloseSession: self._close_session,
        }
        """Of those to whom it matters who asks."""
        self._answers: dict[type[Any], Callable[[Any], Awaitable[object]]] = {
            calls.Read: self._read,
            calls.Status: self._status,
            calls.Ping: lambda call: participant.ping_master(call.timeout_seconds),
            calls.Add: lambda call: participant.add_participant(
                Member(call.id, call.address),
                learner=call.learner,
                priority=call.priority,
                timeout=call.timeout_seconds,
            ),
            calls.Remove: lambda call: participant.remove_participant(
                call.id, force=call.force, timeout=call.timeout_seconds
            ),
            calls.Replace: lambda call: participant.replace_participant(
                Member(call.id, call.address), force=call.force, timeout=call.timeout_seconds
            ),
            calls.Move: lambda call: participant.move_participant(
                call.id, call.address, timeout=call.timeout_seconds
            ),
            calls.Promote: lambda call: participant.promote_participant(
                call.id, timeout=call.timeout_seconds
            ),
            calls.Demote: lambda call: participant.demote_participant(
                call.id, force=call.force, timeout=call.timeout_seconds
            ),
            calls.Prioritize: lambda call: participant.set_priority(
                call.id, call.priority, timeout=call.timeout_seconds
            ),
            calls.Transfer: lambda call: participant.transfer_master(
                call.id or None, timeout=call.timeout_seconds
            ),
            calls.Elect: lambda call: participant.start_election(call.timeout_seconds),
            calls.Snapshot: self._snapshot,
        }

    async def answer(self, call: calls.Call, caller: str = "") -> object:
        """Do what a call asks for; see ``transport.base.ClientHandler``."""
        seconds = call.timeout_seconds
        if seconds is not None and not 0 < seconds < float("inf"):
            raise SettingsError(f"timeout_seconds is a number above 0, not {seconds}")
        if type(call) in self._answers_to:
            return await self._answers_to[type(call)](call, caller)
        return await self._answers[type(call)](call)

    async def _close_session(self, call: calls.CloseSession, caller: str) -> None:
        self._participant._close_session(call.session, caller)

    async def _submit(self, call: calls.Submit, caller: str) -> object:
        participant = self._participant
        if not call.changes:
            raise InvalidChangeError("a submit needs at least one change")
        # Programs in this process may know better; what others send must not hold it up.
        most = participant._settings.max_pending_changes
        if len(call.changes) > most:
            raise InvalidChangeError(
                f"the batch has {len(call.changes)} changes, and a client may send {most} at once "
                "(max_pending_changes)"
            )
        if bool(call.session) != bool(call.number):
            raise InvalidChangeError("a submit has both a session and a number in it, or none")
        if call.session:
            found = await participant._submit_in_session(
                call.session,
                call.number,
                call.changes,
                caller=caller,
                acked_below=call.acked_below,
                timeout=call.timeout_seconds,
            )
        else:
            found = await participant.submit_all(call.changes, timeout=call.timeout_seconds)
        return [_result(result) for result in found]

    async def _read(self, call: calls.Read) -> object:
        query = getattr(self._participant.state, "query", None)
        if not callable(query):
            raise SettingsError(
                f"the state {type(self._participant.state).__name__} has no method 'query', so "
                "only members can read it"
            )

        def ask(state: Any) -> object:
            try:
                found = state.query(call.question)
                return found if isawaitable(found) else plain(found)
            except ConsensusError:
                raise
            except Exception as error:
                raise QueryError(f"query raised {type(error).__name__}: {error}") from error

        answer = await self._participant.read(
            ask,
            consistency=call.consistency,
            max_staleness_seconds=call.max_staleness_seconds,
            timeout=call.timeout_seconds,
        )
        return plain(await answer) if isawaitable(answer) else answer

    async def _status(self, call: calls.Status) -> object:
        return plain(self._participant.status())

    async def _snapshot(self, call: calls.Snapshot) -> object:
        return plain(await self._participant.snapshot())


def _result(found: object) -> calls.Result:
    if isinstance(found, ApplyError):
        return calls.Result(error=calls.failure(found))
    try:
        return calls.Result(value=plain(found))
    except TypeError as error:
        # It was applied, and the client must hear that, whatever becomes of the answer.
        unspeakable = ApplyError(type(found).__name__, f"the result has no plain form: {error}")
        return calls.Result(error=calls.failure(unspeakable))


_PLAIN = frozenset((str, int, float, bool, type(None)))


def plain(value: object) -> Any:
    """A value as JSON holds it: a struct as its named fields, bytes in base64.

    Raises:
        TypeError: it holds something that has no such form.
    """
    if type(value) in _PLAIN:
        return value
    if isinstance(value, msgspec.Struct):
        return {name: plain(getattr(value, name)) for name in value.__struct_fields__}
    if isinstance(value, dict):
        return {str(key): plain(held) for key, held in value.items()}
    if isinstance(value, list | tuple):
        if _PLAIN.issuperset(map(type, value)):  # many times quicker where there are very many
            return list(value)
        return [plain(held) for held in value]
    return msgspec.to_builtins(value, str_keys=True)
