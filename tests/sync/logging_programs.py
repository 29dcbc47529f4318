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
