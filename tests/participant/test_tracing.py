"""OpenTelemetry spans are created only within traced requests."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, call

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import Decision, SamplingResult, StaticSampler
from opentelemetry.trace import StatusCode

from clusterconsensus import (
    ApplyError,
    Member,
    NoMasterError,
    OutcomeUnknownError,
    Participant,
    TcpTransport,
)
from clusterconsensus.participant.tracing import TracedParticipant
from tests.participant.helpers import STEADY, Book, Ports, run


@asynccontextmanager
async def traced(directory: Path) -> AsyncIterator[TracedParticipant[Book]]:
    """A participant that belongs to no cluster yet."""
    ports = Ports()
    address = ports.take()
    async with TracedParticipant(
        cluster="shop",
        member=Member("a", address),
        state=Book(),
        directory=directory,
        transport=TcpTransport(address),
        settings=STEADY,
    ) as participant:
        yield participant
    ports.close()


def told(span: ReadableSpan) -> dict[str, object]:
    """The attributes of a span, without the prefix."""
    attributes = span.attributes or {}
    return {name.removeprefix("clusterconsensus."): value for name, value in attributes.items()}


def test_a_traced_request_has_a_span_for_each_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    tracer = trace.get_tracer("the application")

    async def main() -> None:
        async with traced(tmp_path) as participant:
            with tracer.start_as_current_span("first request"), pytest.raises(NoMasterError):
                await participant.submit("x", timeout=0.01)
            await participant.init_master()
            await participant.submit("x")  # no request, no span
            with tracer.start_as_current_span("second request"):
                await participant.submit("x")
                await participant.submit_all(["x", "y"])
                with pytest.raises(ApplyError):
                    await participant.submit("raise")
                assert await participant.read(lambda book: len(book.history)) == 5

    run(main())
    refused, _, one, two, failed, read, parent = exporter.get_finished_spans()
    assert told(refused) == {
        "cluster": "shop",
        "member": "a",
        "changes": 1,
        "error.type": "no_master",
        "master": "",
        "outcome": "not applied",
    }
    assert refused.status.status_code is StatusCode.ERROR
    for span, name in ((one, "submit"), (two, "submit"), (failed, "submit"), (read, "read")):
        assert span.name == f"clusterconsensus.{name}"
        assert span.parent == parent.context
        assert told(span)["master"] == "a"
    assert (told(two)["changes"], told(two)["outcome"]) == (2, "applied")
    assert (told(failed)["error.type"], told(failed)["outcome"]) == ("apply", "applied")
    assert told(read)["consistency"] == "linearizable"


def test_unsampled_request_creates_no_span(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    class Sampler(StaticSampler):
        """A sampler that records and drops every span."""

        def should_sample(self, *arguments: Any, **options: Any) -> SamplingResult:
            asked.append(arguments[2])
            return super().should_sample(*arguments, **options)

    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider(Sampler(Decision.DROP)))

    async def main() -> None:
        async with traced(tmp_path) as participant:
            await participant.init_master()
            with trace.get_tracer("the application").start_as_current_span("request"):
                await participant.submit("x")

    run(main())
    assert asked == ["request"]


def test_retry_has_a_span_only_in_a_traced_request(tmp_path, monkeypatch):
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    monkeypatch.setattr(Participant, "retry", retry := AsyncMock(return_value=5))
    error = OutcomeUnknownError("timed out")

    async def main():
        async with traced(tmp_path) as participant:
            assert await participant.retry(error, timeout=1) == 5
            with trace.get_tracer("the application").start_as_current_span("request"):
                assert await participant.retry(error, timeout=2) == 5

    run(main())
    assert retry.await_args_list == [call(error, timeout=1), call(error, timeout=2)]
    names = [span.name for span in exporter.get_finished_spans()]
    assert names == ["clusterconsensus.retry", "request"]
