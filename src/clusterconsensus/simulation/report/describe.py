"""One-line descriptions of messages and entries, for stories and counterexamples."""

from collections.abc import Callable, Sequence

from clusterconsensus.consensus.log import decode_configuration
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Action,
    AddMember,
    CallsChecked,
    ChangeMember,
    CheckCalls,
    CloseSession,
    CompareState,
    FormAsk,
    FormTell,
    Identify,
    Identity,
    JoinAsk,
    MembershipReply,
    Message,
    OpenClientSession,
    OpenSession,
    OutOfMemory,
    Prepare,
    Probe,
    ProbeReply,
    Promise,
    PromisePart,
    PromisePull,
    Quarantine,
    ReadAsk,
    ReadTell,
    RecoverAsk,
    RecoverTell,
    Refusal,
    Regressed,
    Reject,
    SessionOpened,
    SnapshotAck,
    StartParticipation,
    StateMatched,
    StateReport,
    Submit,
    SubmitReply,
    TransferMaster,
)
from clusterconsensus.consensus.sessions import (
    CloseSessions,
    decode_groups,
    decode_requests,
    decode_session_order,
)
from clusterconsensus.consensus.types import (
    ZERO,
    Configuration,
    Entry,
    EntryKind,
    member_id_of,
)
from clusterconsensus.runtime.records import decode_record

type Show = Callable[[bytes], str]
"""Turns an encoded change or outcome into text."""


def plain(data: bytes) -> str:
    """Decode a change or outcome that is plain text."""
    return data.decode("utf-8", "backslashreplace")


def describe_entry(entry: Entry, results: Sequence[bytes | None] = (), show: Show = plain) -> str:
    """Describe an entry, as in ``5@2:a x=1``, with its results if they are given."""
    head = f"{entry.seq}@{entry.ballot}"
    if entry.kind == EntryKind.NOOP:
        return f"{head} noop"
    if entry.kind == EntryKind.CONFIG:
        return f"{head} members {describe_seats(decode_configuration(entry.payload))}"
    if entry.kind == EntryKind.RESTORE:
        return f"{head} restore"
    if entry.kind == EntryKind.CLOCK_RESET:
        return f"{head} clock reset"
    if entry.kind == EntryKind.PART:
        return f"{head} part of a record ({len(entry.payload)} bytes)"
    if entry.kind == EntryKind.SESSION:
        order = decode_session_order(entry.payload)
        if isinstance(order, CloseSessions):
            return f"{head} close sessions " + " ".join(str(number) for number, _ in order.idle)
        return f"{head} session of {member_id_of(order.owner)}"
    groups = decode_groups(entry.payload)
    texts = [text for group in groups for text in _texts(group.body, show)]
    if groups and groups[0].record is not None:
        return f"{head} {_describe_run(texts, groups[0].record, show)}"
    if results:
        shown = (
            f"{text} -> {'no session' if result is None else show(result)}"
            for text, result in zip(texts, results, strict=True)
        )
        return f"{head} " + ", ".join(shown)
    return f"{head} " + ", ".join(texts)


def _describe_run(texts: list[str], inline: memoryview, show: Show) -> str:
    """Describe requests that their master has run, with the outcomes if the entry has them."""
    if not inline:
        return f"{', '.join(texts)} (their record is in the preceding parts)"
    record = decode_record(inline)
    shown = (
        f"{text} -> {show(outcome) if outcome else 'not run'}"
        for text, outcome in zip(texts, record.outcomes, strict=False)
    )
    written = sum(map(len, record.writes))
    return f"{', '.join(shown)} (run at {record.sequence}, {written} bytes of writes)"


def describe_seats(configuration: Configuration) -> str:
    """Describe the members, as in ``a(voter) b(learner)``, with any non-default priority."""
    texts: list[str] = []
    for seat in configuration.seats:
        priority = "" if seat.priority == 1 else f", priority {seat.priority}"
        texts.append(f"{seat.id}({seat.standing}{priority})")
    return " ".join(texts)


def _texts(body: bytes | memoryview, show: Show) -> list[str]:
    return [
        show(request) if isinstance(request, bytes) else " & ".join(map(show, request))
        for request in decode_requests(body)
    ]


def _entries(entries: Sequence[Entry], show: Show) -> str:
    return "[" + ", ".join(describe_entry(entry, (), show) for entry in entries) + "]"


def _verdict(refusal: Refusal) -> str:
    return "yes" if refusal is Refusal.NONE else refusal.name


def describe(message: Message, show: Show = plain) -> str:
    """Describe a message's type and main fields in one line."""
    match message:
        case Probe():
            return f"Probe {message.ballot}"
        case ProbeReply():
            verdict = _verdict(message.refusal)
            return f"ProbeReply {message.ballot} {verdict}, promised {message.promised}"
        case Prepare():
            asked = message.transfer_from > ZERO
            handed = f" handed over by {message.transfer_from}" if asked else ""
            return f"Prepare {message.ballot} base {message.base} last {message.last}{handed}"
        case Promise():
            text = f"Promise {message.ballot} {_verdict(message.refusal)}, last {message.last}"
            if message.refusal is not Refusal.NONE:
                text += f", promised {message.promised}"
            if message.suffix:
                text += f" {_entries(message.suffix, show)}"
            return text + (" more" if message.more else "")
        case PromisePull():
            return f"PromisePull {message.ballot} from {message.first}"
        case PromisePart():
            more = " more" if message.more else ""
            return f"PromisePart {message.ballot} {_entries(message.entries, show)}{more}"
        case Accept():
            return (
                f"Accept {message.ballot} round {message.round} after {message.previous} "
                f"{_entries(message.entries, show)} commit {message.commit}"
            )
        case Accepted():
            return (
                f"Accepted {message.ballot} round {message.round} match {message.match} "
                f"applied {message.applied}{' recovering' if message.recovering else ''}"
            )
        case Reject():
            return (
                f"Reject {message.ballot} {message.refusal.name}, promised {message.promised}, "
                f"after {message.previous_seq} hint {message.hint}"
            )
        case _:
            return _describe_request(message, show)


def _describe_request(message: Message, show: Show) -> str:
    match message:
        case Submit():
            return f"Submit {', '.join(_texts(message.group.body, show))}"
        case SubmitReply():
            outcomes = ", ".join(
                "no session" if outcome is None else show(outcome) for outcome in message.outcomes
            )
            return f"SubmitReply {_verdict(message.refusal)} {outcomes}".rstrip()
        case FormTell():
            return f"FormTell {message.cluster_id or 'no cluster'}"
        case OpenClientSession():
            return f"OpenClientSession {message.client}"
        case CloseSession():
            return f"CloseSession {message.session}"
        case SessionOpened():
            return f"SessionOpened {message.session}"
        case ReadAsk():
            return "ReadAsk by lease" if message.lease else "ReadAsk"
        case ReadTell():
            return f"ReadTell {message.seq}" if message.granted else "ReadTell refused"
        case AddMember():
            return f"AddMember {message.id}"
        case ChangeMember():
            return f"ChangeMember {describe_change(message)}"
        case JoinAsk():
            return f"JoinAsk {message.id}"
        case MembershipReply():
            return f"MembershipReply {message.refusal or 'ok'}"
        case Quarantine():
            return f"Quarantine at {message.seq}"
        case Regressed():
            return f"Regressed {message.ballot} at {message.position}"
        case _:
            return _describe_care(message)


def describe_change(message: ChangeMember) -> str:
    """Describe a membership request, as in ``remove d``."""
    text = f"{Action(message.action).name.lower().replace('_', ' ')} {message.id}".rstrip()
    if message.action is Action.PRIORITY:
        text += f" {message.priority}"
    return text + (" by force" if message.force else "")


def _describe_care(message: Message) -> str:
    match message:
        case StartParticipation():
            end = message.offset + len(message.chunk)
            of = f"{message.snapshot.position} bytes {message.offset} to {end}"
            return f"StartParticipation {message.ballot} snapshot {of}"
        case SnapshotAck():
            return (
                f"SnapshotAck {message.ballot} snapshot {message.snapshot.position} wants "
                f"{message.next_offset}, commit {message.installed}"
            )
        case RecoverTell():
            return f"RecoverTell {message.ballot} up to {message.last_seq}"
        case TransferMaster():
            return f"TransferMaster {message.ballot} up to {message.last_seq}"
        case CompareState() | StateMatched():
            return f"{type(message).__name__} {message.ballot} at {message.seq}"
        case OutOfMemory():
            return f"OutOfMemory at {message.seq}"
        case OpenSession() | FormAsk() | Identify():
            return type(message).__name__
        case Identity() | RecoverAsk() | StateReport() | CheckCalls() | CallsChecked():
            return type(message).__name__
        case _:
            raise AssertionError(f"unknown message {message!r}")
