from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Refusal(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REFUSAL_NONE: _ClassVar[Refusal]
    REFUSAL_LOWER: _ClassVar[Refusal]
    REFUSAL_STICKY: _ClassVar[Refusal]
    REFUSAL_NOT_MEMBER: _ClassVar[Refusal]
    REFUSAL_GAP: _ClassVar[Refusal]
    REFUSAL_NOT_APPENDED: _ClassVar[Refusal]
    REFUSAL_OVERLOADED: _ClassVar[Refusal]
    REFUSAL_COMPACTED: _ClassVar[Refusal]
    REFUSAL_RECOVERING: _ClassVar[Refusal]
    REFUSAL_REMOVED: _ClassVar[Refusal]
    REFUSAL_LOST: _ClassVar[Refusal]

class Condition(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONDITION_INTACT: _ClassVar[Condition]
    CONDITION_UNCOMPARED: _ClassVar[Condition]
    CONDITION_DIVERGED: _ClassVar[Condition]
    CONDITION_NEEDS_SNAPSHOT: _ClassVar[Condition]
    CONDITION_INSTALLING: _ClassVar[Condition]

class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACTION_ADD: _ClassVar[Action]
    ACTION_ADD_LEARNER: _ClassVar[Action]
    ACTION_REMOVE: _ClassVar[Action]
    ACTION_REPLACE: _ClassVar[Action]
    ACTION_MOVE: _ClassVar[Action]
    ACTION_PROMOTE: _ClassVar[Action]
    ACTION_DEMOTE: _ClassVar[Action]
    ACTION_PRIORITY: _ClassVar[Action]
    ACTION_TRANSFER: _ClassVar[Action]
    ACTION_RESET_CLOCK: _ClassVar[Action]
REFUSAL_NONE: Refusal
REFUSAL_LOWER: Refusal
REFUSAL_STICKY: Refusal
REFUSAL_NOT_MEMBER: Refusal
REFUSAL_GAP: Refusal
REFUSAL_NOT_APPENDED: Refusal
REFUSAL_OVERLOADED: Refusal
REFUSAL_COMPACTED: Refusal
REFUSAL_RECOVERING: Refusal
REFUSAL_REMOVED: Refusal
REFUSAL_LOST: Refusal
CONDITION_INTACT: Condition
CONDITION_UNCOMPARED: Condition
CONDITION_DIVERGED: Condition
CONDITION_NEEDS_SNAPSHOT: Condition
CONDITION_INSTALLING: Condition
ACTION_ADD: Action
ACTION_ADD_LEARNER: Action
ACTION_REMOVE: Action
ACTION_REPLACE: Action
ACTION_MOVE: Action
ACTION_PROMOTE: Action
ACTION_DEMOTE: Action
ACTION_PRIORITY: Action
ACTION_TRANSFER: Action
ACTION_RESET_CLOCK: Action

class Parcel(_message.Message):
    __slots__ = ("content", "crc32")
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    CRC32_FIELD_NUMBER: _ClassVar[int]
    content: bytes
    crc32: int
    def __init__(self, content: _Optional[bytes] = ..., crc32: _Optional[int] = ...) -> None: ...

class Content(_message.Message):
    __slots__ = ("hello", "letters", "left", "ask")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    ASK_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    letters: _containers.RepeatedCompositeFieldContainer[Letter]
    left: _containers.RepeatedScalarFieldContainer[str]
    ask: bool
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., letters: _Optional[_Iterable[_Union[Letter, _Mapping]]] = ..., left: _Optional[_Iterable[str]] = ..., ask: bool = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("address", "run")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    address: str
    run: int
    def __init__(self, address: _Optional[str] = ..., run: _Optional[int] = ...) -> None: ...

class Notice(_message.Message):
    __slots__ = ("welcome", "refusing", "accepting", "heard")
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    REFUSING_FIELD_NUMBER: _ClassVar[int]
    ACCEPTING_FIELD_NUMBER: _ClassVar[int]
    HEARD_FIELD_NUMBER: _ClassVar[int]
    welcome: Welcome
    refusing: Refusing
    accepting: Accepting
    heard: Heard
    def __init__(self, welcome: _Optional[_Union[Welcome, _Mapping]] = ..., refusing: _Optional[_Union[Refusing, _Mapping]] = ..., accepting: _Optional[_Union[Accepting, _Mapping]] = ..., heard: _Optional[_Union[Heard, _Mapping]] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("address", "run")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    address: str
    run: int
    def __init__(self, address: _Optional[str] = ..., run: _Optional[int] = ...) -> None: ...

class Refusing(_message.Message):
    __slots__ = ("cluster", "reason")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    reason: str
    def __init__(self, cluster: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class Accepting(_message.Message):
    __slots__ = ("cluster", "member")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    member: str
    def __init__(self, cluster: _Optional[str] = ..., member: _Optional[str] = ...) -> None: ...

class Heard(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Letter(_message.Message):
    __slots__ = ("cluster", "header", "message")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    header: Header
    message: Message
    def __init__(self, cluster: _Optional[str] = ..., header: _Optional[_Union[Header, _Mapping]] = ..., message: _Optional[_Union[Message, _Mapping]] = ...) -> None: ...

class Header(_message.Message):
    __slots__ = ("version", "cluster_id", "source_id", "source_disk", "source_address", "to_id", "to_disk")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_DISK_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    TO_ID_FIELD_NUMBER: _ClassVar[int]
    TO_DISK_FIELD_NUMBER: _ClassVar[int]
    version: int
    cluster_id: str
    source_id: str
    source_disk: str
    source_address: str
    to_id: str
    to_disk: str
    def __init__(self, version: _Optional[int] = ..., cluster_id: _Optional[str] = ..., source_id: _Optional[str] = ..., source_disk: _Optional[str] = ..., source_address: _Optional[str] = ..., to_id: _Optional[str] = ..., to_disk: _Optional[str] = ...) -> None: ...

class Message(_message.Message):
    __slots__ = ("probe", "probe_reply", "prepare", "promise", "promise_pull", "promise_part", "accept", "accepted", "reject", "submit", "submit_reply", "open_session", "session_opened", "read_ask", "read_tell", "add_member", "membership_reply", "identify", "identity", "quarantine", "start_participation", "snapshot_ack", "recover_ask", "recover_tell", "transfer_master", "change_member", "join_ask", "regressed", "open_client_session", "close_session", "form_ask", "form_tell", "compare_state", "state_report", "state_matched", "check_calls", "calls_checked", "out_of_memory")
    PROBE_FIELD_NUMBER: _ClassVar[int]
    PROBE_REPLY_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    PROMISE_FIELD_NUMBER: _ClassVar[int]
    PROMISE_PULL_FIELD_NUMBER: _ClassVar[int]
    PROMISE_PART_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REJECT_FIELD_NUMBER: _ClassVar[int]
    SUBMIT_FIELD_NUMBER: _ClassVar[int]
    SUBMIT_REPLY_FIELD_NUMBER: _ClassVar[int]
    OPEN_SESSION_FIELD_NUMBER: _ClassVar[int]
    SESSION_OPENED_FIELD_NUMBER: _ClassVar[int]
    READ_ASK_FIELD_NUMBER: _ClassVar[int]
    READ_TELL_FIELD_NUMBER: _ClassVar[int]
    ADD_MEMBER_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_REPLY_FIELD_NUMBER: _ClassVar[int]
    IDENTIFY_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    QUARANTINE_FIELD_NUMBER: _ClassVar[int]
    START_PARTICIPATION_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_ACK_FIELD_NUMBER: _ClassVar[int]
    RECOVER_ASK_FIELD_NUMBER: _ClassVar[int]
    RECOVER_TELL_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_MASTER_FIELD_NUMBER: _ClassVar[int]
    CHANGE_MEMBER_FIELD_NUMBER: _ClassVar[int]
    JOIN_ASK_FIELD_NUMBER: _ClassVar[int]
    REGRESSED_FIELD_NUMBER: _ClassVar[int]
    OPEN_CLIENT_SESSION_FIELD_NUMBER: _ClassVar[int]
    CLOSE_SESSION_FIELD_NUMBER: _ClassVar[int]
    FORM_ASK_FIELD_NUMBER: _ClassVar[int]
    FORM_TELL_FIELD_NUMBER: _ClassVar[int]
    COMPARE_STATE_FIELD_NUMBER: _ClassVar[int]
    STATE_REPORT_FIELD_NUMBER: _ClassVar[int]
    STATE_MATCHED_FIELD_NUMBER: _ClassVar[int]
    CHECK_CALLS_FIELD_NUMBER: _ClassVar[int]
    CALLS_CHECKED_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_MEMORY_FIELD_NUMBER: _ClassVar[int]
    probe: Probe
    probe_reply: ProbeReply
    prepare: Prepare
    promise: Promise
    promise_pull: PromisePull
    promise_part: PromisePart
    accept: Accept
    accepted: Accepted
    reject: Reject
    submit: Submit
    submit_reply: SubmitReply
    open_session: OpenSession
    session_opened: SessionOpened
    read_ask: ReadAsk
    read_tell: ReadTell
    add_member: AddMember
    membership_reply: MembershipReply
    identify: Identify
    identity: Identity
    quarantine: Quarantine
    start_participation: StartParticipation
    snapshot_ack: SnapshotAck
    recover_ask: RecoverAsk
    recover_tell: RecoverTell
    transfer_master: TransferMaster
    change_member: ChangeMember
    join_ask: JoinAsk
    regressed: Regressed
    open_client_session: OpenClientSession
    close_session: CloseSession
    form_ask: FormAsk
    form_tell: FormTell
    compare_state: CompareState
    state_report: StateReport
    state_matched: StateMatched
    check_calls: CheckCalls
    calls_checked: CallsChecked
    out_of_memory: OutOfMemory
    def __init__(self, probe: _Optional[_Union[Probe, _Mapping]] = ..., probe_reply: _Optional[_Union[ProbeReply, _Mapping]] = ..., prepare: _Optional[_Union[Prepare, _Mapping]] = ..., promise: _Optional[_Union[Promise, _Mapping]] = ..., promise_pull: _Optional[_Union[PromisePull, _Mapping]] = ..., promise_part: _Optional[_Union[PromisePart, _Mapping]] = ..., accept: _Optional[_Union[Accept, _Mapping]] = ..., accepted: _Optional[_Union[Accepted, _Mapping]] = ..., reject: _Optional[_Union[Reject, _Mapping]] = ..., submit: _Optional[_Union[Submit, _Mapping]] = ..., submit_reply: _Optional[_Union[SubmitReply, _Mapping]] = ..., open_session: _Optional[_Union[OpenSession, _Mapping]] = ..., session_opened: _Optional[_Union[SessionOpened, _Mapping]] = ..., read_ask: _Optional[_Union[ReadAsk, _Mapping]] = ..., read_tell: _Optional[_Union[ReadTell, _Mapping]] = ..., add_member: _Optional[_Union[AddMember, _Mapping]] = ..., membership_reply: _Optional[_Union[MembershipReply, _Mapping]] = ..., identify: _Optional[_Union[Identify, _Mapping]] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., quarantine: _Optional[_Union[Quarantine, _Mapping]] = ..., start_participation: _Optional[_Union[StartParticipation, _Mapping]] = ..., snapshot_ack: _Optional[_Union[SnapshotAck, _Mapping]] = ..., recover_ask: _Optional[_Union[RecoverAsk, _Mapping]] = ..., recover_tell: _Optional[_Union[RecoverTell, _Mapping]] = ..., transfer_master: _Optional[_Union[TransferMaster, _Mapping]] = ..., change_member: _Optional[_Union[ChangeMember, _Mapping]] = ..., join_ask: _Optional[_Union[JoinAsk, _Mapping]] = ..., regressed: _Optional[_Union[Regressed, _Mapping]] = ..., open_client_session: _Optional[_Union[OpenClientSession, _Mapping]] = ..., close_session: _Optional[_Union[CloseSession, _Mapping]] = ..., form_ask: _Optional[_Union[FormAsk, _Mapping]] = ..., form_tell: _Optional[_Union[FormTell, _Mapping]] = ..., compare_state: _Optional[_Union[CompareState, _Mapping]] = ..., state_report: _Optional[_Union[StateReport, _Mapping]] = ..., state_matched: _Optional[_Union[StateMatched, _Mapping]] = ..., check_calls: _Optional[_Union[CheckCalls, _Mapping]] = ..., calls_checked: _Optional[_Union[CallsChecked, _Mapping]] = ..., out_of_memory: _Optional[_Union[OutOfMemory, _Mapping]] = ...) -> None: ...

class Ballot(_message.Message):
    __slots__ = ("instance", "owner")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    instance: int
    owner: str
    def __init__(self, instance: _Optional[int] = ..., owner: _Optional[str] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("id", "address")
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    id: str
    address: str
    def __init__(self, id: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("ballot", "seq")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    seq: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., seq: _Optional[int] = ...) -> None: ...

class Build(_message.Message):
    __slots__ = ("version", "oldest_version", "packages", "is_new", "is_undeclared")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    OLDEST_VERSION_FIELD_NUMBER: _ClassVar[int]
    PACKAGES_FIELD_NUMBER: _ClassVar[int]
    IS_NEW_FIELD_NUMBER: _ClassVar[int]
    IS_UNDECLARED_FIELD_NUMBER: _ClassVar[int]
    version: int
    oldest_version: int
    packages: int
    is_new: bool
    is_undeclared: bool
    def __init__(self, version: _Optional[int] = ..., oldest_version: _Optional[int] = ..., packages: _Optional[int] = ..., is_new: bool = ..., is_undeclared: bool = ...) -> None: ...

class Acknowledged(_message.Message):
    __slots__ = ("seq", "is_final", "checksum", "program", "build")
    SEQ_FIELD_NUMBER: _ClassVar[int]
    IS_FINAL_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    BUILD_FIELD_NUMBER: _ClassVar[int]
    seq: int
    is_final: bool
    checksum: int
    program: int
    build: Build
    def __init__(self, seq: _Optional[int] = ..., is_final: bool = ..., checksum: _Optional[int] = ..., program: _Optional[int] = ..., build: _Optional[_Union[Build, _Mapping]] = ...) -> None: ...

class Entry(_message.Message):
    __slots__ = ("seq", "ballot", "kind", "time", "payload", "crc")
    SEQ_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    CRC_FIELD_NUMBER: _ClassVar[int]
    seq: int
    ballot: Ballot
    kind: int
    time: float
    payload: bytes
    crc: int
    def __init__(self, seq: _Optional[int] = ..., ballot: _Optional[_Union[Ballot, _Mapping]] = ..., kind: _Optional[int] = ..., time: _Optional[float] = ..., payload: _Optional[bytes] = ..., crc: _Optional[int] = ...) -> None: ...

class SnapshotId(_message.Message):
    __slots__ = ("position", "size_bytes", "crc")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CRC_FIELD_NUMBER: _ClassVar[int]
    position: Position
    size_bytes: int
    crc: int
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., size_bytes: _Optional[int] = ..., crc: _Optional[int] = ...) -> None: ...

class Probe(_message.Message):
    __slots__ = ("ballot", "configuration_seq", "base", "last")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_SEQ_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    configuration_seq: int
    base: int
    last: Position
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., configuration_seq: _Optional[int] = ..., base: _Optional[int] = ..., last: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class ProbeReply(_message.Message):
    __slots__ = ("ballot", "refusal", "promised", "last")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    refusal: Refusal
    promised: Ballot
    last: Position
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., refusal: _Optional[_Union[Refusal, str]] = ..., promised: _Optional[_Union[Ballot, _Mapping]] = ..., last: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class Prepare(_message.Message):
    __slots__ = ("ballot", "base", "last", "transfer_from")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FROM_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    base: int
    last: Position
    transfer_from: Ballot
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., base: _Optional[int] = ..., last: _Optional[_Union[Position, _Mapping]] = ..., transfer_from: _Optional[_Union[Ballot, _Mapping]] = ...) -> None: ...

class Promise(_message.Message):
    __slots__ = ("ballot", "refusal", "promised", "last", "suffix", "more", "wall_seconds", "acknowledged")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    SUFFIX_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    WALL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    refusal: Refusal
    promised: Ballot
    last: Position
    suffix: _containers.RepeatedCompositeFieldContainer[Entry]
    more: bool
    wall_seconds: float
    acknowledged: Acknowledged
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., refusal: _Optional[_Union[Refusal, str]] = ..., promised: _Optional[_Union[Ballot, _Mapping]] = ..., last: _Optional[_Union[Position, _Mapping]] = ..., suffix: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., more: bool = ..., wall_seconds: _Optional[float] = ..., acknowledged: _Optional[_Union[Acknowledged, _Mapping]] = ...) -> None: ...

class PromisePull(_message.Message):
    __slots__ = ("ballot", "first")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    first: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., first: _Optional[int] = ...) -> None: ...

class PromisePart(_message.Message):
    __slots__ = ("ballot", "first", "entries", "more")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    first: int
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    more: bool
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., first: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., more: bool = ...) -> None: ...

class TransferMaster(_message.Message):
    __slots__ = ("ballot", "last_seq")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQ_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    last_seq: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., last_seq: _Optional[int] = ...) -> None: ...

class Accept(_message.Message):
    __slots__ = ("ballot", "previous", "entries", "commit", "round", "level", "acknowledged", "level_held_by")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    LEVEL_HELD_BY_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    previous: Position
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    commit: int
    round: int
    level: int
    acknowledged: Acknowledged
    level_held_by: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., previous: _Optional[_Union[Position, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., commit: _Optional[int] = ..., round: _Optional[int] = ..., level: _Optional[int] = ..., acknowledged: _Optional[_Union[Acknowledged, _Mapping]] = ..., level_held_by: _Optional[_Iterable[str]] = ...) -> None: ...

class Accepted(_message.Message):
    __slots__ = ("ballot", "match", "round", "applied", "checksum", "level", "leases", "recovering", "lease_seconds", "condition", "trust", "program", "wall_seconds", "build", "is_suspect", "release", "lacks_data", "retired")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    MATCH_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    RECOVERING_FIELD_NUMBER: _ClassVar[int]
    LEASE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    WALL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    BUILD_FIELD_NUMBER: _ClassVar[int]
    IS_SUSPECT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    LACKS_DATA_FIELD_NUMBER: _ClassVar[int]
    RETIRED_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    match: int
    round: int
    applied: int
    checksum: int
    level: int
    leases: bool
    recovering: bool
    lease_seconds: float
    condition: Condition
    trust: int
    program: int
    wall_seconds: float
    build: Build
    is_suspect: bool
    release: str
    lacks_data: bool
    retired: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., match: _Optional[int] = ..., round: _Optional[int] = ..., applied: _Optional[int] = ..., checksum: _Optional[int] = ..., level: _Optional[int] = ..., leases: bool = ..., recovering: bool = ..., lease_seconds: _Optional[float] = ..., condition: _Optional[_Union[Condition, str]] = ..., trust: _Optional[int] = ..., program: _Optional[int] = ..., wall_seconds: _Optional[float] = ..., build: _Optional[_Union[Build, _Mapping]] = ..., is_suspect: bool = ..., release: _Optional[str] = ..., lacks_data: bool = ..., retired: _Optional[int] = ...) -> None: ...

class Reject(_message.Message):
    __slots__ = ("ballot", "refusal", "promised", "previous_seq", "hint", "round")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_SEQ_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    refusal: Refusal
    promised: Ballot
    previous_seq: int
    hint: int
    round: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., refusal: _Optional[_Union[Refusal, str]] = ..., promised: _Optional[_Union[Ballot, _Mapping]] = ..., previous_seq: _Optional[int] = ..., hint: _Optional[int] = ..., round: _Optional[int] = ...) -> None: ...

class Quarantine(_message.Message):
    __slots__ = ("ballot", "seq", "expected", "found", "difference", "agreed_seq", "raised")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCE_FIELD_NUMBER: _ClassVar[int]
    AGREED_SEQ_FIELD_NUMBER: _ClassVar[int]
    RAISED_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    seq: int
    expected: int
    found: int
    difference: str
    agreed_seq: int
    raised: _containers.RepeatedCompositeFieldContainer[Raised]
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., seq: _Optional[int] = ..., expected: _Optional[int] = ..., found: _Optional[int] = ..., difference: _Optional[str] = ..., agreed_seq: _Optional[int] = ..., raised: _Optional[_Iterable[_Union[Raised, _Mapping]]] = ...) -> None: ...

class Raised(_message.Message):
    __slots__ = ("seq", "kind", "detail", "is_refusal")
    SEQ_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    IS_REFUSAL_FIELD_NUMBER: _ClassVar[int]
    seq: int
    kind: str
    detail: str
    is_refusal: bool
    def __init__(self, seq: _Optional[int] = ..., kind: _Optional[str] = ..., detail: _Optional[str] = ..., is_refusal: bool = ...) -> None: ...

class Group(_message.Message):
    __slots__ = ("session", "acked_below", "first", "count", "body")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    ACKED_BELOW_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    session: int
    acked_below: int
    first: int
    count: int
    body: bytes
    def __init__(self, session: _Optional[int] = ..., acked_below: _Optional[int] = ..., first: _Optional[int] = ..., count: _Optional[int] = ..., body: _Optional[bytes] = ...) -> None: ...

class Submit(_message.Message):
    __slots__ = ("attempt", "group", "signatures")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SIGNATURES_FIELD_NUMBER: _ClassVar[int]
    attempt: int
    group: Group
    signatures: bytes
    def __init__(self, attempt: _Optional[int] = ..., group: _Optional[_Union[Group, _Mapping]] = ..., signatures: _Optional[bytes] = ...) -> None: ...

class SubmitReply(_message.Message):
    __slots__ = ("attempt", "refusal", "outcomes", "offset")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    attempt: int
    refusal: Refusal
    outcomes: _containers.RepeatedCompositeFieldContainer[Outcome]
    offset: int
    def __init__(self, attempt: _Optional[int] = ..., refusal: _Optional[_Union[Refusal, str]] = ..., outcomes: _Optional[_Iterable[_Union[Outcome, _Mapping]]] = ..., offset: _Optional[int] = ...) -> None: ...

class Outcome(_message.Message):
    __slots__ = ("value",)
    VALUE_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    def __init__(self, value: _Optional[bytes] = ...) -> None: ...

class OpenSession(_message.Message):
    __slots__ = ("nonce",)
    NONCE_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    def __init__(self, nonce: _Optional[int] = ...) -> None: ...

class SessionOpened(_message.Message):
    __slots__ = ("nonce", "session")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    session: int
    def __init__(self, nonce: _Optional[int] = ..., session: _Optional[int] = ...) -> None: ...

class OpenClientSession(_message.Message):
    __slots__ = ("client", "nonce", "secret")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    SECRET_FIELD_NUMBER: _ClassVar[int]
    client: str
    nonce: int
    secret: int
    def __init__(self, client: _Optional[str] = ..., nonce: _Optional[int] = ..., secret: _Optional[int] = ...) -> None: ...

class CloseSession(_message.Message):
    __slots__ = ("session",)
    SESSION_FIELD_NUMBER: _ClassVar[int]
    session: int
    def __init__(self, session: _Optional[int] = ...) -> None: ...

class ReadAsk(_message.Message):
    __slots__ = ("nonce", "lease", "promised", "commit")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    lease: bool
    promised: Ballot
    commit: int
    def __init__(self, nonce: _Optional[int] = ..., lease: bool = ..., promised: _Optional[_Union[Ballot, _Mapping]] = ..., commit: _Optional[int] = ...) -> None: ...

class ReadTell(_message.Message):
    __slots__ = ("nonce", "granted", "seq", "applied", "checksum")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    granted: bool
    seq: int
    applied: int
    checksum: int
    def __init__(self, nonce: _Optional[int] = ..., granted: bool = ..., seq: _Optional[int] = ..., applied: _Optional[int] = ..., checksum: _Optional[int] = ...) -> None: ...

class AddMember(_message.Message):
    __slots__ = ("nonce", "id", "address")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    id: str
    address: str
    def __init__(self, nonce: _Optional[int] = ..., id: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class ChangeMember(_message.Message):
    __slots__ = ("nonce", "action", "id", "address", "priority", "force")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    action: Action
    id: str
    address: str
    priority: int
    force: bool
    def __init__(self, nonce: _Optional[int] = ..., action: _Optional[_Union[Action, str]] = ..., id: _Optional[str] = ..., address: _Optional[str] = ..., priority: _Optional[int] = ..., force: bool = ...) -> None: ...

class MembershipReply(_message.Message):
    __slots__ = ("nonce", "refusal", "retryable")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    RETRYABLE_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    refusal: str
    retryable: bool
    def __init__(self, nonce: _Optional[int] = ..., refusal: _Optional[str] = ..., retryable: bool = ...) -> None: ...

class Identify(_message.Message):
    __slots__ = ("nonce",)
    NONCE_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    def __init__(self, nonce: _Optional[int] = ...) -> None: ...

class Identity(_message.Message):
    __slots__ = ("nonce", "cluster_id")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    cluster_id: str
    def __init__(self, nonce: _Optional[int] = ..., cluster_id: _Optional[str] = ...) -> None: ...

class FormAsk(_message.Message):
    __slots__ = ("nonce", "found")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    found: bool
    def __init__(self, nonce: _Optional[int] = ..., found: bool = ...) -> None: ...

class FormTell(_message.Message):
    __slots__ = ("nonce", "cluster_id", "configuration_seq", "seat_disk", "removed", "members")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_SEQ_FIELD_NUMBER: _ClassVar[int]
    SEAT_DISK_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    cluster_id: str
    configuration_seq: int
    seat_disk: str
    removed: bool
    members: _containers.RepeatedCompositeFieldContainer[Member]
    def __init__(self, nonce: _Optional[int] = ..., cluster_id: _Optional[str] = ..., configuration_seq: _Optional[int] = ..., seat_disk: _Optional[str] = ..., removed: bool = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ...) -> None: ...

class JoinAsk(_message.Message):
    __slots__ = ("nonce", "id", "address", "learner", "priority")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    id: str
    address: str
    learner: bool
    priority: int
    def __init__(self, nonce: _Optional[int] = ..., id: _Optional[str] = ..., address: _Optional[str] = ..., learner: bool = ..., priority: _Optional[int] = ...) -> None: ...

class StartParticipation(_message.Message):
    __slots__ = ("ballot", "snapshot", "offset", "chunk", "crc")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    CRC_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    snapshot: SnapshotId
    offset: int
    chunk: bytes
    crc: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., snapshot: _Optional[_Union[SnapshotId, _Mapping]] = ..., offset: _Optional[int] = ..., chunk: _Optional[bytes] = ..., crc: _Optional[int] = ...) -> None: ...

class SnapshotAck(_message.Message):
    __slots__ = ("ballot", "snapshot", "next_offset", "installed")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    INSTALLED_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    snapshot: SnapshotId
    next_offset: int
    installed: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., snapshot: _Optional[_Union[SnapshotId, _Mapping]] = ..., next_offset: _Optional[int] = ..., installed: _Optional[int] = ...) -> None: ...

class RecoverAsk(_message.Message):
    __slots__ = ("nonce",)
    NONCE_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    def __init__(self, nonce: _Optional[int] = ...) -> None: ...

class RecoverTell(_message.Message):
    __slots__ = ("ballot", "nonce", "last_seq")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQ_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    nonce: int
    last_seq: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., nonce: _Optional[int] = ..., last_seq: _Optional[int] = ...) -> None: ...

class Regressed(_message.Message):
    __slots__ = ("ballot", "position")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    position: Position
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., position: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class CompareState(_message.Message):
    __slots__ = ("ballot", "number", "seq", "with_digests", "sample")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    WITH_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    number: int
    seq: int
    with_digests: bool
    sample: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., number: _Optional[int] = ..., seq: _Optional[int] = ..., with_digests: bool = ..., sample: _Optional[_Iterable[int]] = ...) -> None: ...

class StateReport(_message.Message):
    __slots__ = ("ballot", "number", "checksum", "trust", "digests")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    number: int
    checksum: int
    trust: int
    digests: bytes
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., number: _Optional[int] = ..., checksum: _Optional[int] = ..., trust: _Optional[int] = ..., digests: _Optional[bytes] = ...) -> None: ...

class StateMatched(_message.Message):
    __slots__ = ("ballot", "seq", "trust", "program")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    seq: int
    trust: int
    program: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., seq: _Optional[int] = ..., trust: _Optional[int] = ..., program: _Optional[int] = ...) -> None: ...

class CheckCalls(_message.Message):
    __slots__ = ("number", "body", "signatures")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    SIGNATURES_FIELD_NUMBER: _ClassVar[int]
    number: int
    body: bytes
    signatures: bytes
    def __init__(self, number: _Optional[int] = ..., body: _Optional[bytes] = ..., signatures: _Optional[bytes] = ...) -> None: ...

class CallsChecked(_message.Message):
    __slots__ = ("number", "rejected", "reasons")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    number: int
    rejected: _containers.RepeatedScalarFieldContainer[int]
    reasons: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, number: _Optional[int] = ..., rejected: _Optional[_Iterable[int]] = ..., reasons: _Optional[_Iterable[str]] = ...) -> None: ...

class OutOfMemory(_message.Message):
    __slots__ = ("seq", "index")
    SEQ_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    seq: int
    index: int
    def __init__(self, seq: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...
