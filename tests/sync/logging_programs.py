"""Programs whose loop thread logs: ``logging_programs.py SCENARIO plain|gevent ARGUMENT...``."""

import sys

if sys.argv[2] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import logging
import multiprocessing
import os
import threading
import time

from clusterconsensus.runtime import exit_deadline
from clusterconsensus.sync import LoopThread, StoreClient, log_relay
from clusterconsensus.sync.wrapper import bridge_of

logger = logging.getLogger("shop")


class Handler(logging.Handler):
    def __init__(self, action):
        super().__init__()
        self.emit = lambda record: action(record.getMessage())
        logger.addHandler(self)


def print_slowly(text):
    time.sleep(0.1)
    print(text, flush=True)


async def log_numbers():
    for number in range(5):
        logger.warning("%d", number)


def exit_with_backlog():
    Handler(print_slowly)
    LoopThread().add_user("never removed").call(log_numbers)


def exit_of_child():
    child = multiprocessing.get_context("fork").Process(target=exit_with_backlog)
    child.start()
    child.join()


def exit_of_celery_child():
    from celery import signals

    exit_with_backlog()
    signals.worker_process_shutdown.send(None)
    os._exit(0)


def exit_with_stuck_handler():
    log_relay.FLUSH_SECONDS = 0.1
    entered = threading.Event()
    logger.addFilter(lambda record: entered.set() or threading.Event().wait())
    LoopThread().add_user("never removed").call(log_numbers)
    entered.wait()


def exit_deadline_with_stuck_handler():
    exit_with_stuck_handler()
    logging.getLogger("clusterconsensus").addHandler(logging.NullHandler())
    exit_deadline.LOG_SECONDS = 60
    deadline = exit_deadline.ExitDeadline(0, 0)
    deadline.before_exit = log_relay.RELAY.print_backlog
    deadline.start()
    threading.Event().wait()


def hard_exit_after_error():
    async def leave():
        await log_numbers()
        logger.error("leaving")
        os._exit(0)

    log_relay.ERROR_SECONDS = 60
    Handler(print_slowly)
    LoopThread().add_user("never removed").call(leave)


def sentry_events():
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration

    class Printer(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            if event := envelope.get_event():
                crumbs = [each["message"] for each in event["breadcrumbs"]["values"]]
                print(event["tags"]["order"], event["user"]["id"], crumbs, len(envelope.items))

    async def sell():
        sentry_sdk.get_isolation_scope().add_attachment(bytes=b"tea", filename="menu")
        for order in "ab":
            sentry_sdk.set_tag("order", order)
            sentry_sdk.get_current_scope().set_user({"id": order})
            logger.warning("selling")
            logger.error("refused")
        sentry_sdk.set_tag("order", "none")
        has_sold.set()

    sentry_sdk.init(
        "http://key@127.0.0.1/1",
        transport=Printer,
        default_integrations=False,
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
    )
    has_sold = threading.Event()
    log_relay.FLUSH_SECONDS = 60
    Handler(lambda text: has_sold.wait())
    LoopThread().add_user("never removed").call(sell)
    log_relay.RELAY.flush()


def fatal_error():
    async def stop():
        await log_numbers()
        logging.getLogger("clusterconsensus.runtime").critical("stopped")
        raise LookupError

    log_relay.CATCH_UP_SECONDS = 0
    Handler(print_slowly)
    logging.getLogger("clusterconsensus").handlers = logger.handlers
    try:
        LoopThread().add_user("never removed").call(stop)
    except LookupError:
        os._exit(0)


def handler_uses_client(address):
    """The handler's lock is held during a call that logs, and the exit finds a backlog."""

    def store_text(text):
        if text == "first":
            bridge_of(client).call(log_numbers)
        time.sleep(0.1)
        client.put(f"log/{text}", "")

    client = StoreClient([address])
    Handler(store_text)
    logger.warning("first")


globals()[sys.argv[1]](*sys.argv[3:])
