"""OpenTelemetry spans for an application's calls to its participant.

::

    from clusterconsensus.participant.tracing import TracedParticipant

    participant = TracedParticipant(cluster="shop", ...)  # instead of Participant

A call gets a span only inside a span that is being recorded; other calls cost one context lookup.
The sampling decision for a request therefore also covers its changes, and no span is created only
to be discarded. A plain ``Participant`` has no tracing overhead. Needs
``pip install 'clusterconsensus[otel]'``.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Concatenate, Literal, overload

from opentelemetry import trace
from opentelemetry.trace import SpanKind

from clusterconsensus.errors import ConsensusError, Outcome, OutcomeUnknownError
from clusterconsensus.machine.methods.queries import with_arguments
from clusterconsensus.participant.participant import Participant
from clusterconsensus.state import State

PREFIX = "clusterconsensus."


class TracedParticipant[StateT: State](Participant[StateT]):
    """A participant whose ``submit``, ``submit_all``, ``retry`` and ``read`` are traced."""

    async def submit(self, change: Any, *, timeout: float | None = None) -> Any:
        """Call ``Participant.submit`` in a span."""
        if not trace.get_current_span().is_recording():
            return await super().submit(change, timeout=timeout)
        with self._span("submit", changes=1):
            return await super().submit(change, timeout=timeout)

    async def submit_all(
        self, changes: Sequence[Any], *, timeout: float | None = None
    ) -> list[Any]:
        """Call ``Participant.submit_all`` in one span."""
        if not trace.get_current_span().is_recording():
            return await super().submit_all(changes, timeout=timeout)
        with self._span("submit", changes=len(changes)):
            return await super().submit_all(changes, timeout=timeout)

    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Any:
        """Call ``Participant.retry`` in a span."""
        if not trace.get_current_span().is_recording():
            return await super().retry(error, timeout=timeout)
        with self._span("retry"):
            return await super().retry(error, timeout=timeout)

    @overload
    async def read[AnswerT](
        self,
        query: Callable[[StateT], AnswerT],
        *,
        consistency: Literal["linearizable", "lease", "local"] = "linearizable",
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
    ) -> AnswerT: ...
    @overload
    async def read[*Ts, AnswerT](
        self,
        query: Callable[[StateT, *Ts], AnswerT],
        *arguments: *Ts,
        consistency: Literal["linearizable", "lease", "local"] = "linearizable",
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
    ) -> AnswerT: ...
    @overload
    async def read[**P, AnswerT](
        self,
        query: Callable[Concatenate[StateT, P], AnswerT],
        *arguments: P.args,
        **named: P.kwargs,
    ) -> AnswerT: ...
    async def read[AnswerT](  # type: ignore[misc]
        self,
        query: Callable[..., AnswerT],
        *arguments: Any,
        consistency: Literal["linearizable", "lease", "local"] = "linearizable",
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
        **named: Any,
    ) -> AnswerT:
        """Call ``Participant.read`` in a span."""
        reading = super().read(
            with_arguments(query, arguments, named) if arguments or named else query,
            consistency=consistency,
            max_staleness_seconds=max_staleness_seconds,
            timeout=timeout,
        )
        if not trace.get_current_span().is_recording():
            return await reading
        with self._span("read", consistency=consistency):
            return await reading

    @contextmanager
    def _span(self, name: str, **attributes: str | int) -> Iterator[None]:
        """Trace one call, and record its outcome and the current master when it ends."""
        with trace.get_tracer("clusterconsensus").start_as_current_span(
            PREFIX + name,
            kind=SpanKind.CLIENT,
            attributes={
                PREFIX + "cluster": self.cluster,
                PREFIX + "member": self.member.id,
                **{PREFIX + key: value for key, value in attributes.items()},
            },
            record_exception=False,
        ) as span:
            outcome = Outcome.UNKNOWN  # stays so if the caller is cancelled
            try:
                yield
                outcome = Outcome.APPLIED
            except ConsensusError as error:
                outcome = error.outcome
                span.set_attribute("error.type", error.code)
                raise
            finally:
                master = self.current_master
                span.set_attribute(PREFIX + "master", "" if master is None else master.id)
                if name != "read":
                    span.set_attribute(PREFIX + "outcome", outcome.value)
