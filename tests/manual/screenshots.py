"""Take the manual's screenshot: ``python -m tests.manual.screenshots``. It needs Chromium.

``dashboard.png`` is the admin page of a store with a member down.
"""

import asyncio
import contextlib
import tempfile
from pathlib import Path

from clusterconsensus.admin import Admin
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Store
from tests.admin.browser import browser, until_shown
from tests.support.documents import DOCS, free_ports

WIDTH, HEIGHT = 1280, 800
HISTORY_SECONDS = 40


async def work(store):
    """Hold a lock, lead, run a schedule and a long task, and keep a queue busy."""
    jobs = Jobs(store, grace=0.1)

    @jobs.task(name="shop.export")
    async def export(user: int):
        await asyncio.Event().wait()

    await export.enqueue(7)
    mails = store.queue("mails", max_tries=1)
    schedule = store.schedule("cleanup", every=20)
    ticks = asyncio.create_task(schedule.run(lambda tick: None))
    try:
        lock = store.lock("import", value="customers.csv")
        async with jobs, lock, store.election("scheduler").lead():
            for number in range(10**6):
                await mails.put("welcome")
                if number % 50 == 0:
                    await mails.put("reminder", delay=600)
                with contextlib.suppress(ValueError):
                    async with mails.take(timeout=1):
                        if number == 7:
                            raise ValueError("no such mailbox")
                await store.counter(f"rate/{number % 500}").add()
                await asyncio.sleep(0.02)
    finally:
        ticks.cancel()


async def dashboard(page, folder):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    members = dict(zip("abc", addresses[:3], strict=True))
    admins = dict(zip("abc", addresses[3:], strict=True))
    stores = {name: Store(name, members=members, directory=folder / name) for name in members}
    async with contextlib.AsyncExitStack() as stack:
        hosts = {
            name: await stack.enter_async_context(contextlib.AsyncExitStack()) for name in "abc"
        }
        for name, store in stores.items():
            await hosts[name].enter_async_context(store)
            admin = Admin(store.participant, address=admins[name], others=admins)
            await hosts[name].enter_async_context(admin)
        load = asyncio.create_task(work(stores["a"]))
        await asyncio.sleep(HISTORY_SECONDS)
        await hosts["c"].aclose()
        await asyncio.sleep(HISTORY_SECONDS / 2)
        await page.open(f"http://{admins['a']}/")
        await until_shown(page, "body", "unreachable", "mails", "shop.export")
        picture = await page.picture(WIDTH, HEIGHT)
        load.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await load
        return picture


async def main():
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        async with browser(Path(folder, "profile")) as page:
            (DOCS / "dashboard.png").write_bytes(await dashboard(page, Path(folder)))


if __name__ == "__main__":
    asyncio.run(main())
