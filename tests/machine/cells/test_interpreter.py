"""The engine never watches the interpreter: neither its source, nor the code that it calls."""

import sys
from pathlib import Path

import pytest

import clusterconsensus
from clusterconsensus.machine import cells
from clusterconsensus.machine.indexes import declarations
from clusterconsensus.util import memory
from tests.machine.cells import random_calls, random_edits
from tests.support.interpreter_access import access_of, names_in

FORBIDDEN = {
    *("gc", "ctypes", "_ctypes", "dis", "opcode", "weakref", "traceback", "cProfile", "profile"),
    *("getrefcount", "co_code", "co_names", "co_consts", "clear_frames", "__traceback__"),
}
FORBIDDEN_FUNCTIONS = {"getrefcount", "_getframe", "_current_frames", "setprofile", "settrace"}


@pytest.mark.essential
def test_source_names_no_collector_reference_count_frame_profiler_or_bytecode():
    sources = {path.name: path.read_text("utf-8") for path in Path(cells.__path__[0]).rglob("*.py")}
    assert len(sources) > 20
    found = {
        name: access_of(text) | FORBIDDEN.intersection(names_in(text))
        for name, text in sources.items()
    }
    assert {name: kinds for name, kinds in found.items() if kinds} == {}


def uses_during(function):
    """Return the library's functions that call something forbidden while a function runs."""
    package = clusterconsensus.__path__[0]
    monitoring = sys.monitoring
    tool = next(each for each in range(6) if monitoring.get_tool(each) is None)
    found = set()

    def on_call(code, offset, called, argument):
        if not code.co_filename.startswith(package):
            return monitoring.DISABLE
        modules = {getattr(called, "__module__", None), type(called).__module__}
        if (
            modules & FORBIDDEN - {"weakref"}
            or getattr(called, "__name__", "") in FORBIDDEN_FUNCTIONS
        ):
            found.add(code.co_qualname)
        return None

    monitoring.use_tool_id(tool, "test")
    try:
        monitoring.register_callback(tool, monitoring.events.CALL, on_call)
        monitoring.set_events(tool, monitoring.events.CALL)
        function()
    finally:
        monitoring.free_tool_id(tool)
    return found


@pytest.mark.slow
def test_calls_queries_snapshots_and_edits_use_none_of_those(monkeypatch):
    # Each new ``Machine`` computes this for the snapshots of the engine of live objects.
    monkeypatch.setattr(declarations, "checksum_of", lambda *_: 0)
    assert uses_during(lambda: (random_calls.compare(0, 12), random_edits.compare(0, 15))) == set()


@pytest.mark.slow
def test_use_in_a_called_module_is_noticed():
    assert uses_during(lambda: memory.release([[[]]])) >= {"_take_apart"}
