"""``worker --reload`` restarts after a change, but never into code that cannot be loaded."""

import pytest

from tests.jobs.processes import Site
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until

pytestmark = pytest.mark.slow

PROGRAM = """
import os, time
from clusterconsensus import sync
from clusterconsensus.jobs import Jobs
{text}

jobs = Jobs(sync.StoreClient([{address!r}]))

@jobs.queue("work", {options})
def work(_):
    with open("runs", "a") as file:
        file.write(VERSION + "\\n")
    while not os.path.exists("release"):
        time.sleep(0.01)
"""


@pytest.mark.parametrize(
    ("arguments", "options"),
    [([], ""), ([], "time_limit=3600, stop_at_limit=True"), (["--processes", "1"], "")],
    ids=["threads", "parent", "processes"],
)
def test_reload_finishes_the_running_job_survives_errors_and_loads_the_new_code(
    tmp_path, arguments, options
):
    def save(path, text):
        site.write("draft", text)
        (tmp_path / "draft").replace(tmp_path / path)

    def save_program(text):
        save("shop.py", PROGRAM.format(text=text, address=address, options=options))

    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.environment["PYTHONDONTWRITEBYTECODE"] = "1"  # its cache misses quick changes
        save_program("VERSION = 'old'")
        worker = site.worker("shop", "--reload", "--grace", "1h", *arguments)
        store.queue("work").put(b"")
        until(lambda: site.lines("runs"))

        save("added.py", "VERSION = (")
        save_program("from added import VERSION")
        until(lambda: site.logged("keeping the old code") and site.logged("SyntaxError"))
        save("added.py", "VERSION = 'new'")  # which the worker has never imported
        until(lambda: site.logged("for the running jobs"))

        save_program("syntax error")  # during the stop
        site.write("release", "")
        until(lambda: site.logged("keeping the old code") == 2)
        save_program("from added import VERSION")
        store.queue("work").put(b"")
        until(lambda: site.lines("runs") == ["old", "new"])
        worker.terminate()
        assert worker.wait(PATIENCE) == 0
