"""Finds the names in a source by which it reaches into the interpreter."""

import ast
import re

NAMES = {
    "frames": {
        *("_getframe", "_current_frames", "currentframe", "extract_stack", "walk_stack", "walk_tb"),
        *("frame_of", "FrameType", "f_back", "f_code", "f_globals", "f_locals"),
        *("ag_frame", "cr_frame", "gi_frame", "tb_frame", "inspect.stack"),
    },
    "ctypes": {"ctypes"},
    "gc": {"gc"},
    "hooks": {"setprofile", "settrace", "addaudithook", "sys.monitoring", "CallDetector"},
    "modules": {"sys.modules"},
}

MAY_HAVE_ACCESS = re.compile(
    r"\b({})\b".format("|".join(each.split(".")[-1] for kind in NAMES.values() for each in kind))
)
"""Saves parsing most modules."""


def names_in(source):
    """Yield the imported names and the attributes of a module, also with what precedes them."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names=names):
                yield from (each.name.partition(".")[0] for each in names)
            case ast.ImportFrom(module=str(module), names=names):
                yield module.partition(".")[0]
                for each in names:
                    yield from (each.name, f"{module}.{each.name}")
            case (
                ast.Attribute(value=owner, attr=name)
                | ast.Call(
                    func=ast.Name(id="getattr"), args=[owner, ast.Constant(value=str(name)), *_]
                )
            ):
                yield from (name, f"{getattr(owner, 'id', '')}.{name}")


def access_of(source):
    names = set(names_in(source)) if MAY_HAVE_ACCESS.search(source) else set()
    return {kind for kind, signs in NAMES.items() if names & signs}
