"""Logs as JSON through structlog, and Sentry with a transport that appends to a file."""

import json
import logging
import os

import sentry_sdk
import structlog
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport


class FileTransport(Transport):
    def capture_envelope(self, envelope) -> None:
        if event := envelope.get_event():
            with open(os.environ["SHOP_SENTRY_FILE"], "a") as file:
                file.write(json.dumps(event) + "\n")


def without_customers_data(event, hint):
    """Remove what Sentry itself collects: the request, SQL parameters and local variables."""
    event.pop("request", None)
    for breadcrumb in event.get("breadcrumbs", {}).get("values", []):
        breadcrumb.get("data", {}).pop("db.params", None)
    for kind in ("exception", "threads"):
        for each in event.get(kind, {}).get("values", []):
            for frame in (each.get("stacktrace") or {}).get("frames", []):
                frame.pop("vars", None)
    return event


def set_up() -> None:
    """Start both. Sentry needs the running event loop, to report the tasks that fail."""
    fields = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(),
        structlog.processors.format_exc_info,
    ]
    structlog.configure(
        [*fields, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        logger_factory=structlog.stdlib.LoggerFactory(),
    )
    handler = logging.StreamHandler()
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processor=structlog.processors.JSONRenderer(), foreign_pre_chain=fields
        )
    )
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    sentry_sdk.init(
        transport=FileTransport(),
        release="shop",
        before_send=without_customers_data,
        # These are added to the default ones, and to those of all installed libraries.
        integrations=[AsyncioIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    )
