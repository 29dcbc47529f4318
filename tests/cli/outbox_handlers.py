"""Lists of handlers for the tests of ``serve``. They signal by files in the working directory."""

import asyncio
import multiprocessing
import os
import sys
import threading
from pathlib import Path

from clusterconsensus import OutboxHandler
from clusterconsensus.sync import Client
from tests.harness.waiting import until
from tests.runtime.duties.outbox_world import Shop


def note(text):
    with open("notes", "a") as notes:
        print(text, file=notes)


def use_member_after_the_signal(key, item):
    note("begun")
    until(Path("stopping").exists)
    with Client.from_env() as client:
        client.call(Shop.order, "next")
    return "paid"


async def leave_thread(key, item):
    threading.Thread(target=threading.Event().wait, daemon=False).start()
    note("begun")
    return "paid"


async def hang_in_executor(key, item):
    note("begun")
    await asyncio.to_thread(threading.Event().wait)


def report_switch_interval(key, item):
    note(sys.getswitchinterval())
    return "paid"


def compute_in_pools(key, item):
    for _ in range(3):
        with multiprocessing.get_context(os.environ["START_METHOD"]).Pool(3) as pool:
            total = sum(pool.map(abs, range(10)))
    note(total)
    return "paid"


def fail_with_a_users_text(key, item):
    note("begun")
    raise ValueError("ada\nFORGED \x1b[31m")


pooling = [OutboxHandler(Shop.charged, compute_in_pools)]
failing = [OutboxHandler(Shop.charged, fail_with_a_users_text)]
using_member = [OutboxHandler(Shop.charged, use_member_after_the_signal)]
leaving_thread = [OutboxHandler(Shop.charged, leave_thread)]
hanging_in_executor = [OutboxHandler(Shop.charged, hang_in_executor)]
reporting_in_many_threads = [OutboxHandler(Shop.charged, report_switch_interval, concurrency=100)]
reporting = [OutboxHandler(Shop.charged, report_switch_interval)]
