"""Run a command, and list the package's functions that none of its processes has entered.

Usage: ``python -m tools.untested COMMAND...``, with the Python of the virtual environment that the
command uses. The exit status is the command's: the list has no threshold.
"""

import ast
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tools.untested import recorder

SOURCE = ROOT / "src/clusterconsensus"
COMMAND_SECONDS = 24 * 3600

Function = ast.FunctionDef | ast.AsyncFunctionDef


def is_declaration(function: Function) -> bool:
    """Return whether a function has no code, like an overload or the method of a protocol."""
    return all(
        isinstance(each, ast.Expr) and isinstance(each.value, ast.Constant)
        for each in function.body
    )


def functions(source: Path) -> Iterator[str]:
    """Yield the key of each function with code, except in the output of protoc."""
    for path in sorted(source.rglob("*.py")):
        if "_pb2" in path.name:
            continue
        nodes = ast.walk(ast.parse(path.read_bytes()))
        found = (each for each in nodes if isinstance(each, Function) and not is_declaration(each))
        for function in sorted(found, key=lambda each: each.lineno):
            first_line = min(each.lineno for each in (function, *function.decorator_list))
            yield recorder.key_of(str(path.relative_to(source)), first_line, function.name)


@contextmanager
def recording(source: Path, site_packages: Path) -> Iterator[Path]:
    """Record each process that loads these site packages meanwhile, and yield the log."""
    hook = site_packages / "untested.pth"
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "entered")
        log.touch()
        program = Path(recorder.__file__).read_text(encoding="utf-8")
        # Python may read a .pth file twice. One that a killed run has left finds no log.
        program += (
            f"if os.access({str(log)!r}, os.W_OK) and not sys.monitoring.get_tool(TOOL_ID):\n"
            f"    start({f'{source}/'!r}, {str(log)!r})\n"
        )
        hook.write_text(f"import sys; exec({program!r}, {{}})\n", encoding="utf-8")
        try:
            yield log
        finally:
            hook.unlink()


def main(command: list[str]) -> int:
    """Run the command, print the list, and return the command's exit status."""
    if not command:
        sys.exit("usage: python -m tools.untested COMMAND...")
    defined = list(functions(SOURCE))
    with recording(SOURCE, Path(sysconfig.get_path("purelib"))) as log:
        status = run_process(command, timeout=COMMAND_SECONDS, is_group=False).returncode
        entered = set(log.read_text(encoding="utf-8").splitlines())
    missed = [key for key in defined if key not in entered]
    print(*missed, f"no test entered {len(missed):,} of {len(defined):,} functions", sep="\n")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
