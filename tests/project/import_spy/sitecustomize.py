"""Reports the library's imports in a process, once the file ``serving`` exists in ``IMPORT_SPY``.

``late`` gets each import that runs, and each module that is loaded. At exit, ``pending`` gets each
function that would still run an import, and ``exited`` gets a line.
"""

import atexit
import builtins
import dis
import os
import sys
from types import CodeType, LazyImportType

DIRECTORY = os.environ["IMPORT_SPY"]
PACKAGE = "clusterconsensus."
real_import = builtins.__import__


def report(file, line):
    with open(f"{DIRECTORY}/{file}", "a") as out:
        out.write(f"{line}\n")


def note(module):
    if module.startswith(PACKAGE) and os.path.exists(f"{DIRECTORY}/serving"):
        report("late", module)


def spying_import(name, *arguments, **named):
    note(name)
    return real_import(name, *arguments, **named)


class Finder:
    def find_spec(self, name, *_):
        note(name)


def functions_in(code):
    for each in code.co_consts:
        if isinstance(each, CodeType) and each.co_name != "__annotate__":
            yield each
            yield from functions_in(each)


def report_pending():
    for name, module in [*sys.modules.items()]:
        if not name.startswith(PACKAGE):
            continue
        lazy = {key for key, value in [*vars(module).items()] if type(value) is LazyImportType}
        for function in functions_in(module.__loader__.get_code(name)) if lazy else ():
            steps = dis.get_instructions(function)
            if any(step.opname == "LOAD_GLOBAL" and step.argval in lazy for step in steps):
                report("pending", f"{name.removeprefix(PACKAGE)}:{function.co_qualname}")
    report("exited", os.getpid())


builtins.__import__ = spying_import
sys.meta_path.insert(0, Finder())
atexit.register(report_pending)
