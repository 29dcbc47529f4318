"""The Django backends use only what applications can use."""

import ast
from importlib import import_module
from pathlib import Path

import clusterconsensus.django

PUBLIC = {f"clusterconsensus{name}" for name in ("", ".store", ".sync", ".jobs")}
SHARED = {
    "clusterconsensus_worker.py": {
        "command_line.exit_status",  # both workers have the same exit statuses and options
        "command_line",
        "jobs.worker",
        "jobs.worker.process",
        "jobs.worker.threads_child",
        "util.platforms",
    },
    "clusterconsensus_failed.py": {"store.model.tickets", "util.printable"},  # ids as UUIDs
    "stores.py": {"store.lazy", "sync.base_store", "sync.wrapper"},  # to start a lazy store
    "cache_settings.py": {"util.units"},  # to refuse a point in a count as other settings do
    "cache.py": {"sync.recipes"},  # to replace a session only if it exists
    # The task backend is an adapter of ``jobs.tasks``.
    "backend.py": {
        "jobs.tasks.records",
        "jobs.tasks.store_calls",
        "jobs.tasks.task",
        "store.model.tickets",
        "store.task_record",
    },
    "transactions.py": {"store.task_record"},
    "options.py": {"jobs.tasks"},
    "results.py": {"jobs.tasks.records", "store.task_record"},
    "records.py": {
        "jobs.tasks",
        "jobs.tasks.execution",
        "jobs.tasks.store_calls",
        "store.task_record",
    },
    "execution.py": {
        "jobs.running_job",  # to name the thread of an async task
        "jobs.orphaned_claims",  # to fail the task of a process that has died
        "jobs.tasks",
        "jobs.tasks.execution",
        "jobs.tasks.records",
        "jobs.tasks.store_calls",
        "store.model.tickets",
        "store.task_record",
        "store.recipes.queue",  # the tasks of a queue have their own backoff
    },
    # They also have their own time limit, and fail when their process has died.
    "limits.py": {"jobs.running_job", "jobs.orphaned_claims", "jobs.runner", "store.model.tickets"},
    "schedules.py": {
        "jobs.delegated_ticks",  # to find a tick whose runner has died
        "store.recipes.timetable",  # to check a cron rule without a store
        "util.annotations",  # to read a signature whose annotations are undefined
    },
}


def internal_names(source):
    """Return the imports and attributes of a module that are not part of the public interface."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.ImportFrom(module=module, names=names) if module in PUBLIC:
                paths = {f"{module}.{each.name}" for each in names}
                exported = {f"{module}.{name}" for name in import_module(module).__all__}
                found |= paths - exported - PUBLIC
            case ast.ImportFrom(module=module):
                found.add(module)
            case ast.Import(names=names):
                found |= {each.name for each in names} - PUBLIC
            case ast.Attribute(attr="internals" | "_async" | "_bridge" as name):
                found.add(f"clusterconsensus:{name}")
    found.discard("clusterconsensus.errors")  # public classes, which the top package only exports
    own = "clusterconsensus.django"
    return {name for name in found if name.startswith("clusterconsensus") and own not in name}


def test_backends_use_only_the_public_interface():
    for wrong in ("from clusterconsensus.store import base_store", "import clusterconsensus.util"):
        assert internal_names(wrong)
    assert internal_names("from clusterconsensus.sync.bridge import Bridge")
    assert internal_names("store.internals")
    for path in Path(clusterconsensus.django.__path__[0]).rglob("*.py"):
        if path.name in ("testing.py", "real_store.py"):  # no backend, but part of the test stores
            continue
        shared = {f"clusterconsensus.{name}" for name in SHARED.get(path.name, ())}
        if path.name == "clusterconsensus_worker.py":  # it prepares the plan of a process
            shared.add("clusterconsensus:internals")
        assert internal_names(path.read_text()) == shared, path
