"""Methods that are not deterministic, and methods that only look so."""

import datetime
import functools
import gc
import logging
import os
import random
import secrets
import signal
import socket
import time
import uuid
import warnings
import weakref
from dataclasses import dataclass, field
from pathlib import Path
from zoneinfo import ZoneInfo

import msgspec
import prometheus_client
import pydantic
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from clusterconsensus import Machine

logger = logging.getLogger("tests.machine.mistakes")
SECONDS = prometheus_client.Histogram("seconds", "Durations", ["kind"], registry=None).labels("a")
provider = TracerProvider(shutdown_on_exit=False)
provider.add_span_processor(SimpleSpanProcessor(InMemorySpanExporter()))
tracer = provider.get_tracer(__name__)


@dataclass
class Ticket:
    id: uuid.UUID = field(default_factory=uuid.uuid4)


@dataclass
class Stamp:
    at: float = field(default_factory=time.time)


class Receipt(msgspec.Struct):
    id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)


class Order(pydantic.BaseModel):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


class Visit(pydantic.BaseModel):
    at: datetime.datetime = pydantic.Field(default_factory=datetime.datetime.now)


class Careless(Machine):
    """The docstring of each method is the call to report, and its last line makes that call."""

    def new_id(self):
        """uuid.uuid4"""
        uuid.uuid4()

    def dataclass_id(self):
        """uuid.uuid4"""
        Ticket()

    def dataclass_time(self):
        """time.time"""
        Stamp()

    def struct_id(self):
        """uuid.uuid4"""
        Receipt()

    def model_id(self):
        """uuid.uuid4"""
        Order()

    def model_time(self):
        """datetime.datetime.now"""
        Visit()

    def now(self):
        """datetime.datetime.now"""
        datetime.datetime.now(datetime.UTC)

    def today(self):
        """datetime.date.today"""
        datetime.date.today()

    def clock(self):
        """time.time"""
        time.time()

    def uptime(self):
        """time.monotonic"""
        time.monotonic()

    def dice(self):
        """random.randint"""
        random.randint(1, 6)

    def token(self):
        """secrets.token_hex"""
        secrets.token_hex()

    def noise(self):
        """os.urandom"""
        os.urandom(4)

    def setting(self):
        """os.environ"""
        os.environ.get("HOME")

    def shard(self):
        """hash"""
        hash("apple")

    def any_item(self):
        """set.pop"""
        {"apple", "pear"}.pop()

    def file(self):
        """pathlib"""
        Path(__file__).read_bytes()

    def network(self):
        """socket.socket"""
        socket.socket().close()

    def wait(self):
        """time.sleep"""
        time.sleep(0)

    def after_logging(self):
        """time.time"""
        logger.warning("sold")
        time.time()

    @SECONDS.time()
    @tracer.start_as_current_span("sale")
    def decorated(self):
        """time.time"""
        time.time()


class Temporary:
    def __del__(self):
        time.time()


class Key:
    def __hash__(self):
        return hash("key")


def on_signal(number, frame, label):
    time.time()


class Careful(Machine):
    def context_values(self):
        return [str(self.context.uuid()), self.context.random.randint(1, 6), self.context.time]

    def given_values(self):
        Visit(at=datetime.datetime.fromtimestamp(self.context.time, ZoneInfo("Europe/Oslo")))
        Ticket(self.context.uuid())
        random.Random(1).random()

    def logs(self):
        logger.warning("sold", stack_info=True)
        with warnings.catch_warnings(record=True, action="always"):
            warnings.warn("old", stacklevel=1)

    def prints(self):
        print("sold", flush=True)

    def imports(self):
        import colorsys  # noqa: F401

    @SECONDS.time()
    def measures(self):
        began = time.perf_counter()
        SECONDS.observe(time.perf_counter() - began, {"trace": "1"})

    @tracer.start_as_current_span("sale")
    def traces(self):
        with tracer.start_as_current_span("step") as span:
            span.add_event("sold")

    def frees(self):
        weakref.finalize(Temporary(), lambda: time.time())

    def allocates(self):
        cycle = [Key()]
        cycle.append(cycle)
        reference = weakref.ref(cycle[0], lambda _: time.time())
        del cycle
        return len([[] for _ in range(min(2 * gc.get_threshold()[0], 1500))]) + bool(reference)

    def is_interrupted(self):
        signal.raise_signal(signal.SIGUSR1)

    def uses_sets(self):
        return [Key() in {Key()}, {"only"}.pop(), sorted({"apple", "pear"})]


HANDLER = functools.partial(on_signal, label="stop")
