"""Jobs inside whole programs: crashes, exits, logging, Sentry and Django's connections."""

import signal
import textwrap

import pytest

from tests.jobs.processes import Site
from tests.support.documents import example
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until

pytestmark = pytest.mark.slow

HEAD = """
import asyncio, atexit, os, signal, threading, time
from clusterconsensus import store, sync
from clusterconsensus.jobs import Jobs

def note(*words):
    with open("notes", "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")

jobs = Jobs({store}.StoreClient([{address!r}]), concurrency=2)
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.store = store
        site.install = lambda source, module="sync": site.write(
            "shop.py", HEAD.format(store=module, address=address) + textwrap.dedent(source)
        )
        yield site


def test_worker_buries_and_names_only_the_entry_that_crashes_it(site):
    site.install("""
        import resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

        def resize(name: str):
            time.sleep(0.2)
            if name == "broken":
                os.kill(os.getpid(), signal.SIGSEGV)
            time.sleep(0.2)

        for name in "ab":
            jobs.queue(name, ttl=2, max_tries=2)(resize)
    """)
    first, second = (site.store.queue(name, str) for name in "ab")
    id, workers = first.put("broken"), []
    for queue in (first, second, second):
        queue.put("healthy")

    def is_done():
        if not workers or workers[-1].poll() is not None:
            workers.append(site.worker("shop"))
        return not first.size() and not second.size()

    until(is_done)
    assert (first.dead(), second.dead()) == ([b'"broken"'], [])
    assert workers[0].returncode == -signal.SIGSEGV
    until(lambda: site.logged(f"entry {id} of queue 'a' is a dead letter"))
    assert site.logged("in resize")


EXITING = """
from concurrent.futures import ThreadPoolExecutor
from clusterconsensus.sync.wrapper import wrapped

began, idle_pool = threading.Event(), ThreadPoolExecutor()
idle_pool.submit(int).result()

def job(_):
    began.set()
    while not wrapped(jobs.store).internals.drain.is_stopped:
        time.sleep(0.01)
    {last_step}

jobs.{registration}(job)
{prelude}
jobs.start()
atexit.register(note, "exit handler")
began.wait()
"""


@pytest.mark.parametrize("registration", ["queue('x')", "schedule('x', every=0.1)"])
def test_exit_drains_before_thread_pools_and_exit_handlers_end(site, registration):
    step = "idle_pool.submit(asyncio.run, asyncio.to_thread(note, 'uploaded')).result()"
    site.install(EXITING.format(registration=registration, last_step=step, prelude=""))
    site.store.queue("x").put("entry")
    assert site.python("shop.py").wait(PATIENCE) == 0
    assert site.lines("notes") == ["uploaded", "exit handler"]


def test_exit_still_drains_if_python_lacks_the_early_hook(site):
    prelude = "import concurrent.futures.process; del threading._register_atexit"
    site.install(EXITING.format(registration="queue('x')", last_step="pass", prelude=prelude))
    site.store.queue("x").put("entry")
    assert site.python("shop.py").wait(PATIENCE) == 0
    assert not site.store.queue("x").size()


@pytest.mark.parametrize(
    "start", ["threading.Thread(target=serve).start()", "pool.submit(serve)"], ids=["own", "pool"]
)
def test_loop_in_a_thread_continues_after_the_main_thread_has_ended(site, start):
    site.install(f"""
        from concurrent.futures import ThreadPoolExecutor

        threading._register_atexit(note, "main thread ended")  # runs before that of the pools
        queue, began, pool = jobs.store.queue("x"), threading.Event(), ThreadPoolExecutor()

        def serve():
            queue.run(lambda entry: queue.stop() if entry.value == b"last" else began.set())

        {start}
        began.wait()
    """)
    site.store.queue("x").put("first")
    program = site.python("shop.py")
    until(lambda: site.lines("notes"))
    site.store.queue("x").put("last")
    assert program.wait(PATIENCE) == 0
    assert not site.store.queue("x").size()


FAILING = """
@jobs.queue("x", max_tries=1)
def mail(user: str):
    raise ConnectionError("the mail server is down")
"""

CONFIGURATIONS = [
    {"version": 1},
    {
        "version": 1,
        "handlers": {"screen": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["screen"], "level": "INFO"},
    },
]


@pytest.mark.parametrize("configuration", CONFIGURATIONS, ids=["empty", "root"])
@pytest.mark.parametrize("where", ["django", "module"])
def test_worker_logs_although_existing_loggers_were_disabled(site, where, configuration):
    if where == "django":
        site.write("settings.py", f"LOGGING = {configuration}")
        site.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    configure = f"import logging.config; logging.config.dictConfig({configuration})"
    site.install(FAILING + configure * (where == "module"))
    site.store.queue("x", str).put("ada")
    site.worker("shop")
    for text in ("running queue 'x'", "is a dead letter", "try 1 of entry", "in mail"):
        until(lambda text=text: site.logged(text))


SENTRY = """
import functools, logging.config, sentry_sdk

class Transport(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            error = event["exception"]["values"][-1]
            note(error["type"], error["stacktrace"]["frames"][-1]["function"])

sentry_sdk.init = functools.partial(
    sentry_sdk.init, "http://key@127.0.0.1/1", transport=Transport, auto_enabling_integrations=False
)
logging.config.dictConfig({"version": 1})

@jobs.schedule("x", every=0.2)
async def report():
    raise KeyError
"""


def test_sentry_receives_failures_with_the_documented_setting(site):
    setting = example("jobs/sentry")
    site.install(FAILING + SENTRY + setting)
    site.store.queue("x", str).put("ada")
    site.worker("shop")
    until(lambda: set(site.lines("notes")) == {"ConnectionError mail", "KeyError report"})


def test_django_jobs_share_a_persistent_connection_but_no_language_or_time_zone(site):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}
    site.write("settings.py", f"DATABASES = {{'default': {database}}}; TIME_ZONE = 'UTC'")
    site.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    site.install("""
        from django.db import connection
        from django.utils import timezone, translation

        @jobs.queue("x", concurrency=1)
        def remind(_):
            is_open = connection.connection is not None
            note(translation.get_language(), timezone.get_current_timezone_name(), is_open)
            connection.ensure_connection()
            translation.activate("de")
            timezone.activate("Asia/Tokyo")
    """)
    for value in "01":
        site.store.queue("x").put(value)
    site.worker("shop")
    until(lambda: len(site.lines("notes")) == 2)
    assert site.lines("notes") == ["en-us UTC False", "en-us UTC True"]


@pytest.mark.parametrize("module", ["store", "sync"])
def test_async_django_jobs_have_own_connections_which_are_closed(site, module):
    site.write(
        "settings.py",
        'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}',
    )
    site.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    program = """
        from asgiref.sync import sync_to_async
        from django.db import connections

        used, hangs = [], threading.Event()

        def begin():
            used.append(connections["default"])
            return used[-1].cursor().execute("select 1 union select 2")

        @jobs.queue("export", max_tries=1)
        async def export(_):
            cursor = await sync_to_async(begin)()
            note("began")
            while len(used) < 3 or any(each.connection for each in used[1:]):
                await asyncio.sleep(0.01)
            note(await sync_to_async(cursor.fetchall)(), len(set(map(id, used))))

        @jobs.schedule("tick", every=0.05)
        async def tick():
            if len(used) == 1:
                await sync_to_async(begin)()

        @jobs.queue("stuck", max_tries=1, time_limit=1)
        async def stuck(_):
            await sync_to_async(lambda: (begin(), hangs.wait()))()

        @jobs.queue("release")
        def release(_):
            hangs.set()
    """
    site.install(program, module)
    site.store.queue("export").put("")
    site.worker("shop")
    until(lambda: site.lines("notes") and site.store.entry(".schedules/tick"))
    token = site.store.entry(".schedules/tick").version
    until(lambda: site.store.entry(".schedules/tick").version > token + 4)
    site.store.queue("stuck").put("")
    until(site.store.queue("stuck").dead)  # although its query hangs
    site.store.queue("release").put("")
    until(lambda: site.lines("notes") == ["began", "[(1,), (2,)] 3"])


@pytest.mark.parametrize("module", ["sync", "store"])
@pytest.mark.parametrize("prefix", ["", "async "])
def test_jobs_keep_connections_but_neither_django_state_nor_the_sentry_user(site, module, prefix):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}
    site.write("settings.py", f"DATABASES = {{'default': {database}}}; TIME_ZONE = 'UTC'")
    site.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    source = f"""
        import sentry_sdk
        from asgiref.sync import sync_to_async
        from django.core.cache import caches
        from django.core.files.storage import storages
        from django.db import connection
        from django.utils import timezone, translation

        class Transport(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                if event := envelope.get_event():
                    note(event["message"], event.get("user"), event["tags"])

        sentry_sdk.init(
            "http://key@127.0.0.1/1", transport=Transport, auto_enabling_integrations=False
        )
        sentry_sdk.get_global_scope().set_tag("site", "shop")
        sentry_sdk.set_user(None)  # creates a scope that the loops can inherit
        used, opened = set(), []

        def work():
            connection.ensure_connection()
            used.update([caches["default"], storages["default"]])
            with open("connections", "a") as file:
                print(id(connection.connection), file=file)
            opened.append(connection.connection)  # so that its id stays unique
            state = translation.get_language(), timezone.get_current_timezone_name()
            sentry_sdk.capture_message(" ".join([*state, str(len(used))]))
            translation.activate("de")
            timezone.activate("Asia/Tokyo")
            sentry_sdk.set_user({{"id": "ada"}})
            sentry_sdk.set_tag("site", "other")

        @jobs.queue("x", concurrency=1)
        {prefix}def job(_):
            {"await sync_to_async(work)()" if prefix else "work()"}
    """
    site.install(source, module)
    for _ in range(10):
        site.store.queue("x").put("")
    site.worker("shop")
    until(lambda: len(site.lines("notes")) == 10)
    assert site.lines("notes") == ["en-us UTC 2 None {'site': 'shop'}"] * 10
    # An async job opens another if the previous job's thread has not become idle yet.
    assert len(set(site.lines("connections"))) <= (3 if prefix else 1)
