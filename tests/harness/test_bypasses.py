"""Tests, benchmarks and tools start processes only through the harness."""

import ast
import re

import pytest

from tests.harness.processes import ROOT

EXCEPTIONS = {
    (
        "django_backends/postgres_site/process_tasks",
        "subprocess.run",
    ): "a user's task that detaches a program",
    ("cli/outbox_handlers", "multiprocessing.get_context"): "a user's handler with a pool",
    ("runtime/duties/outbox_programs", "os.fork"): "a user's program that forks beside an outbox",
    **dict.fromkeys(
        [
            ("system/application/shop/handlers", "concurrent.futures.ProcessPoolExecutor"),
            ("system/application/shop/handlers", "multiprocessing.get_context"),
            ("system/application/shop/handlers", "multiprocessing.parent_process"),
        ],
        "a user's handler with a pool",
    ),
    ("machine/forking", "os.fork"): "a user's program that forks during a snapshot",
    ("simulation/test_loop", "asyncio.create_subprocess_exec"): "a call that a simulation refuses",
    ("simulation/test_loop", "subprocess.run"): "a call that a simulation refuses",
    ("store/shared/forking_worker", "os.fork"): "a user's program that forks with an open store",
    ("store/shared/line_programs", "os.fork"): "a user's program that forks during a call",
    ("store/shared/test_member_process", "posix.posix_spawn"): "records the library's own calls",
    ("sync/child", "os.fork"): "a user's program that forks with a running member",
    ("sync/client_programs", "os.fork"): "a user's program that forks with an open client",
    ("sync/early_exits", "os.fork"): "a user's program whose forked children exit at once",
    ("sync/line_forks", "os.fork"): "a user's program that forks while its client has a line",
    ("sync/logging_programs", "multiprocessing.get_context"): "a user's child that logs and exits",
    ("system/deployments/shop", "subprocess.run"): "a user's job that runs a program",
    (
        "system/portability/macos/sitecustomize",
        "subprocess.Popen",
    ): "adapts the library's own calls",
    ("tools/blocking", "subprocess.check_output"): "a script that runs without the tests",
}
"""Which modules start processes themselves, how, and why. Programs in strings are not checked."""

STARTERS = re.compile(
    r"""
    subprocess\.(Popen|run|call|check_call|check_output|getoutput|getstatusoutput|\*)
    | (os|posix)\.(system|popen|fork|forkpty|spawn\w+|posix_spawnp?|\*)
    | pty\.(fork|spawn|\*)
    | multiprocessing\.(?!Pipe$|connection\b).+
    | .*\b((create_)?subprocess_(exec|shell)|ProcessPoolExecutor)
    """,
    re.VERBOSE,
)
HINTS = re.compile(
    r"subprocess(\.(Popen|run|call|check|get)| as | import |_exec|_shell)"
    r"|multiprocessing|ProcessPool|\.(system|popen|fork|spawn|posix_spawn)"
    r"|from (os|posix|pty) import"
)
"""A file without one of these need not be parsed."""


def starters(source):
    """Return the functions and classes that start a process and that the code imports or uses."""
    if not HINTS.search(source):
        return set()
    nodes = list(ast.walk(ast.parse(source)))
    names, aliases = set(), {}
    for node in nodes:
        if isinstance(node, ast.Import):
            aliases |= {each.asname: each.name for each in node.names if each.asname}
        elif isinstance(node, ast.ImportFrom):
            found = {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
            names.update(found.values())
            aliases |= found
    for node in nodes:
        if isinstance(node, ast.Attribute):
            names.add(dotted(node, aliases))
    return set(filter(STARTERS.fullmatch, names))


def dotted(node, aliases):
    """Return the full name of an expression, with "?" for a part that is not a name."""
    if isinstance(node, ast.Attribute):
        return f"{dotted(node.value, aliases)}.{node.attr}"
    return aliases.get(node.id, node.id) if isinstance(node, ast.Name) else "?"


@pytest.mark.slow
def test_only_the_listed_modules_start_processes_without_the_harness():
    found = {
        (path.relative_to(ROOT).with_suffix("").as_posix().removeprefix("tests/"), name)
        for folder in ("tests", "bench", "tools")
        for path in (ROOT / folder).rglob("*.py")
        if path.parent != ROOT / "tests/harness"
        for name in starters(path.read_text("utf-8"))
    }
    assert not found - EXCEPTIONS.keys(), "use tests/harness; see docs/internals/development.md"
    assert not EXCEPTIONS.keys() - found, "delete these rows of EXCEPTIONS"


@pytest.mark.parametrize(
    "source",
    [
        "import subprocess; subprocess.run(command)",
        "import subprocess as s; attempt = partial(s.check_output, command)",
        "import subprocess\nclass Child(subprocess.Popen): ...",
        "from subprocess import PIPE, Popen as Child",
        "from subprocess import *",
        "def late():\n    import os as o\n    o.fork()",
        "from os import (\n    getpid,\n    system,\n)",
        "import os; os.popen(command)",
        "import os; os.spawnlp(mode, program)",
        "import os; os.posix_spawn(program, words, {})",
        "import pty; pty.spawn(command)",
        "import asyncio; asyncio.create_subprocess_shell(command)",
        "from asyncio import subprocess; subprocess.create_subprocess_exec(program)",
        "asyncio.get_running_loop().subprocess_exec(protocol, program)",
        "import multiprocessing; multiprocessing.get_context('fork').Process()",
        "from multiprocessing.pool import Pool",
        "from concurrent import futures; futures.ProcessPoolExecutor()",
    ],
)
def test_bypass_is_found(source):
    assert starters(source)


@pytest.mark.parametrize(
    "source",
    [
        "import subprocess; Process(command, stdout=subprocess.PIPE)",
        "PROGRAM = 'import os; os.fork()'",
        "import multiprocessing, pty; multiprocessing.Pipe(), pty.openpty()",
        "import gevent; gevent.spawn(work)",
    ],
)
def test_code_that_starts_no_process_is_accepted(source):
    assert not starters(source)
