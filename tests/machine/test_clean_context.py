"""Each call starts from the same context, whatever the program or an earlier call has set."""

import decimal
import logging
import threading
from contextvars import ContextVar
from dataclasses import dataclass, field
from decimal import ROUND_HALF_UP, Decimal

import pytest
import sentry_sdk
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel, field_serializer, field_validator

from clusterconsensus import ApplyError, Machine, MsgpackCodec
from clusterconsensus.runtime import applier
from clusterconsensus.store import Store
from clusterconsensus.util.clean_context import clean_context
from tests.machine.deploys import LOG_ONLY, reopen
from tests.participant.helpers import STEADY, UNHURRIED, Book, cluster, run

user = ContextVar("user", default="nobody")


def cents(amount):
    return Decimal(amount).quantize(Decimal("0.01"))


@pytest.fixture
def commercial(monkeypatch):
    """Round halves up, in this thread and in every new context."""
    with decimal.localcontext(rounding=ROUND_HALF_UP):
        monkeypatch.setattr(decimal.DefaultContext, "rounding", ROUND_HALF_UP)
        yield


class Price(BaseModel):
    net: Decimal
    rounded: Decimal = Decimal(0)

    @field_validator("rounded")
    @classmethod
    def check(cls, rounded, info):
        if rounded != cents(info.data["net"]):
            raise ValueError("rounded in another way")
        return rounded


class Receipt(BaseModel):
    total: Decimal

    @field_serializer("total")
    def round(self, total):
        return cents(total)


@dataclass
class Note:
    author: str = field(default_factory=lambda: user.get())


class Invoices(Machine):
    seen: list[str] = []  # noqa: RUF012
    prices: list[Price] = []  # noqa: RUF012

    def look(self) -> str:
        flags = [each for each, is_set in decimal.getcontext().flags.items() if is_set]
        self.seen.append(f"{cents('1.785')} {user.get()} {flags}")
        decimal.getcontext().rounding = decimal.ROUND_UP
        user.set("an earlier call")
        return self.seen[-1]

    def keep(self, price: Price) -> Receipt:
        self.prices.append(price)
        return Receipt(total=price.net)

    def sign(self, note: Note) -> str:
        return note.author


CLEAN = "1.78 nobody []"


def test_clean_context_has_the_defaults_of_python():
    assert repr(clean_context().run(decimal.getcontext)) == repr(decimal.Context())


def test_live_and_replayed_calls_inherit_nothing(tmp_path, commercial):
    async def main():
        user.set("the caller")
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=Invoices())
            assert [await members["a"].call(Invoices.look) for _ in range(2)] == [CLEAN] * 2
            assert await members["a"].submit_all([["look", [], {}]] * 2) == [CLEAN] * 2
        assert await reopen(tmp_path, Invoices(), lambda state: state.seen) == [CLEAN] * 4
        assert (cents("1.785"), user.get()) == (Decimal("1.79"), "the caller")

    run(main())


def test_custom_state_and_its_codec_inherit_nothing(tmp_path, commercial):
    class Codec(MsgpackCodec):
        def decode_change(self, data):
            return str(cents(super().decode_change(data)))

        def encode_result(self, result):
            return super().encode_result([*result, str(cents("1.785"))])

    class Custom(Book):
        def apply(self, change, context):
            return [change, str(cents("1.785"))]

    async def main():
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Custom(), codec=Codec())
            assert await members["a"].submit("1.785") == ["1.78"] * 3

    run(main())


@pytest.mark.parametrize("settings", [STEADY, LOG_ONLY], ids=["snapshot", "log"])
def test_validators_agree_in_calls_snapshots_and_replays(tmp_path, commercial, settings):
    async def main():
        async with cluster(tmp_path, settings=settings) as members:
            await members.form("a", state=Invoices())
            shop = members["a"]
            price = {"net": "1.785", "rounded": "1.78"}
            assert await shop.submit(["keep", [price], {}]) == {"total": "1.78"}
            with pytest.raises(ApplyError, match="rounded in another way"):
                await shop.call(Invoices.keep, Price(net="1.785", rounded="1.79"))
            if settings.snapshot_on_close:
                await shop.snapshot()
        assert await reopen(tmp_path, Invoices(), lambda state: len(state.prices)) == 1

    run(main())


def test_factory_of_an_omitted_field_still_sees_the_caller(tmp_path):
    async def main():
        user.set("ada")
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Invoices())
            assert await members["a"].call(Invoices.sign, {}) == "ada"

    run(main())


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if "localcontext" in each.getMessage()]


@pytest.mark.parametrize("is_default", [False, True])
@pytest.mark.parametrize("is_late", [False, True])
def test_other_settings_are_reported_once(tmp_path, caplog, monkeypatch, is_default, is_late):
    class Own(Book):
        pass

    def change_settings():
        own = decimal.DefaultContext if is_default else decimal.getcontext()
        monkeypatch.setattr(own, "prec", 50)

    async def main():
        decimal.setcontext(decimal.Context())
        Decimal(1) / 3  # flags are no settings
        async with cluster(tmp_path, settings=STEADY) as members:
            if not is_late:
                change_settings()
            await members.form("a", state=Own())
            assert len(warnings_in(caplog)) == (not is_late)
            change_settings()
            for _ in range(3):
                await members["a"].submit("x")

    run(main())
    [text] = warnings_in(caplog)
    assert "decimal's prec, but each call of Own" in text


def test_store_gets_no_context_no_watchdog_and_no_warning(
    tmp_path, caplog, commercial, monkeypatch
):
    async def main():
        async with cluster(tmp_path) as members:
            addresses = {"a": members.member("a").address}
            async with Store("a", members=addresses, directory=tmp_path) as store:
                await store.put("key", "value")
                assert not [each for each in threading.enumerate() if "watchdog" in each.name]

    monkeypatch.delattr(applier, "clean_context")
    run(main())
    assert warnings_in(caplog) == []


def test_method_has_the_log_fields_of_the_start_and_none_of_an_earlier_call(tmp_path):
    service = ContextVar("structlog_service")  # as from structlog's ``bind_contextvars``

    class Logged(Machine):
        def log(self) -> str:
            found = service.get()
            service.set("an earlier call")
            return found

    async def main():
        service.set("shop")
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Logged())
            service.set("a request")
            assert [await members["a"].call(Logged.log) for _ in range(2)] == ["shop"] * 2
            assert await members["a"].submit_all([["log", [], {}]] * 2) == ["shop"] * 2

    run(main())


@pytest.mark.slow
def test_logs_spans_and_sentry_events_of_a_method_arrive(tmp_path, caplog):
    spans, provider, events = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False), []
    provider.add_span_processor(SimpleSpanProcessor(spans))
    tracer = provider.get_tracer("shop")

    class Traced(Machine):
        def sell(self) -> None:
            with tracer.start_as_current_span("outer"), tracer.start_as_current_span("inner"):
                logging.getLogger("shop").warning("sold")
                sentry_sdk.capture_message("sold")

    async def main():
        async with cluster(tmp_path, settings=UNHURRIED) as members:
            await members.form("a", state=Traced())
            await members["a"].call(Traced.sell)

    scope = sentry_sdk.get_global_scope()
    before = scope.client
    scope.set_client(
        sentry_sdk.Client(
            default_integrations=False, before_send=lambda event, _: events.append(event)
        )
    )
    try:
        with sentry_sdk.isolation_scope():
            sentry_sdk.set_tag("region", "eu")
            run(main())
    finally:
        scope.set_client(before)
    inner, outer = spans.get_finished_spans()
    assert inner.parent.span_id == outer.context.span_id
    assert [each["message"] for each in events] == caplog.messages == ["sold"]
    assert events[0]["tags"] == {"region": "eu"}
