from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Done(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Failure(_message.Message):
    __slots__ = ("code", "detail", "outcome", "retryable", "kind", "without_effect")
    class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NOT_APPLIED: _ClassVar[Failure.Outcome]
        UNKNOWN: _ClassVar[Failure.Outcome]
        APPLIED: _ClassVar[Failure.Outcome]
    NOT_APPLIED: Failure.Outcome
    UNKNOWN: Failure.Outcome
    APPLIED: Failure.Outcome
    CODE_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    RETRYABLE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_EFFECT_FIELD_NUMBER: _ClassVar[int]
    code: str
    detail: str
    outcome: Failure.Outcome
    retryable: bool
    kind: str
    without_effect: bool
    def __init__(self, code: _Optional[str] = ..., detail: _Optional[str] = ..., outcome: _Optional[_Union[Failure.Outcome, str]] = ..., retryable: bool = ..., kind: _Optional[str] = ..., without_effect: bool = ...) -> None: ...

class SubmitRequest(_message.Message):
    __slots__ = ("cluster", "changes", "session", "number", "acked_below")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ACKED_BELOW_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    changes: _containers.RepeatedScalarFieldContainer[str]
    session: int
    number: int
    acked_below: int
    def __init__(self, cluster: _Optional[str] = ..., changes: _Optional[_Iterable[str]] = ..., session: _Optional[int] = ..., number: _Optional[int] = ..., acked_below: _Optional[int] = ...) -> None: ...

class SubmitReply(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[Result]
    def __init__(self, results: _Optional[_Iterable[_Union[Result, _Mapping]]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("value", "failure")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    value: str
    failure: Failure
    def __init__(self, value: _Optional[str] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ...) -> None: ...

class OpenSessionRequest(_message.Message):
    __slots__ = ("cluster", "client")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    client: str
    def __init__(self, cluster: _Optional[str] = ..., client: _Optional[str] = ...) -> None: ...

class OpenSessionReply(_message.Message):
    __slots__ = ("session",)
    SESSION_FIELD_NUMBER: _ClassVar[int]
    session: int
    def __init__(self, session: _Optional[int] = ...) -> None: ...

class CloseSessionRequest(_message.Message):
    __slots__ = ("cluster", "session")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    session: int
    def __init__(self, cluster: _Optional[str] = ..., session: _Optional[int] = ...) -> None: ...

class ReadRequest(_message.Message):
    __slots__ = ("cluster", "question", "consistency", "max_staleness_seconds")
    class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LINEARIZABLE: _ClassVar[ReadRequest.Consistency]
        LEASE: _ClassVar[ReadRequest.Consistency]
        LOCAL: _ClassVar[ReadRequest.Consistency]
    LINEARIZABLE: ReadRequest.Consistency
    LEASE: ReadRequest.Consistency
    LOCAL: ReadRequest.Consistency
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    QUESTION_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_SECONDS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    question: str
    consistency: ReadRequest.Consistency
    max_staleness_seconds: float
    def __init__(self, cluster: _Optional[str] = ..., question: _Optional[str] = ..., consistency: _Optional[_Union[ReadRequest.Consistency, str]] = ..., max_staleness_seconds: _Optional[float] = ...) -> None: ...

class ReadReply(_message.Message):
    __slots__ = ("answer",)
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    answer: str
    def __init__(self, answer: _Optional[str] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("member", "role", "master", "members", "commit_sequence", "applied_sequence", "everything")
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    MASTER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    APPLIED_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    EVERYTHING_FIELD_NUMBER: _ClassVar[int]
    member: Member
    role: str
    master: Member
    members: _containers.RepeatedCompositeFieldContainer[Member]
    commit_sequence: int
    applied_sequence: int
    everything: str
    def __init__(self, member: _Optional[_Union[Member, _Mapping]] = ..., role: _Optional[str] = ..., master: _Optional[_Union[Member, _Mapping]] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., commit_sequence: _Optional[int] = ..., applied_sequence: _Optional[int] = ..., everything: _Optional[str] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("id", "address")
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    id: str
    address: str
    def __init__(self, id: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class PingRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class PingReply(_message.Message):
    __slots__ = ("seconds",)
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    seconds: float
    def __init__(self, seconds: _Optional[float] = ...) -> None: ...

class AddMemberRequest(_message.Message):
    __slots__ = ("cluster", "id", "address", "learner", "priority")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    address: str
    learner: bool
    priority: int
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ..., address: _Optional[str] = ..., learner: bool = ..., priority: _Optional[int] = ...) -> None: ...

class RemoveMemberRequest(_message.Message):
    __slots__ = ("cluster", "id", "force")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    force: bool
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ..., force: bool = ...) -> None: ...

class ReplaceMemberRequest(_message.Message):
    __slots__ = ("cluster", "id", "address", "force")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    address: str
    force: bool
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ..., address: _Optional[str] = ..., force: bool = ...) -> None: ...

class MoveMemberRequest(_message.Message):
    __slots__ = ("cluster", "id", "address")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    address: str
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class PromoteMemberRequest(_message.Message):
    __slots__ = ("cluster", "id")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class DemoteMemberRequest(_message.Message):
    __slots__ = ("cluster", "id", "force")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    force: bool
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ..., force: bool = ...) -> None: ...

class SetPriorityRequest(_message.Message):
    __slots__ = ("cluster", "id", "priority")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    priority: int
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ..., priority: _Optional[int] = ...) -> None: ...

class TransferMasterRequest(_message.Message):
    __slots__ = ("cluster", "id")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    id: str
    def __init__(self, cluster: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class ResetClockRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class StartElectionRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class TakeSnapshotRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class TakeSnapshotReply(_message.Message):
    __slots__ = ("sequence", "size_bytes", "path")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    size_bytes: int
    path: str
    def __init__(self, sequence: _Optional[int] = ..., size_bytes: _Optional[int] = ..., path: _Optional[str] = ...) -> None: ...
