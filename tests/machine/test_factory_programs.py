"""Of a default factory, only the code counts for a member's program (V3)."""

import pytest

from clusterconsensus.runtime.versions.replay.program import program_of
from tests.machine.shops import order, shop

KINDS = ["dataclass", "struct", "model", "validated", "attrs"]
HOST = """
import attrs, functools, types
POD = <"a"¦"b">
ZONES = <[]¦["west"]>
config = types.ModuleType("config")
config.POD = POD

@dataclass
class Host:
    name: str
    def pod(self):
        return self.name
    __call__ = pod

class Config:
    NAME = POD
    @classmethod
    def pod(cls):
        return cls.NAME

HERE = Host(POD)

def pod():
    return POD
def constant(value):
    return lambda: value
"""
FACTORIES = [
    "lambda: POD",
    "lambda: str(ZONES)",
    "lambda: pod()",
    "lambda: config.POD",
    "lambda: Config.NAME",
    "lambda: HERE.name",
    "lambda name=POD: name",
    "lambda *, name=POD: name",
    "constant(POD)",
    "functools.cache(pod)",
    "functools.partial(str, POD)",
    "functools.partial(setting, value=POD)",
    "Config.pod",
    "HERE.pod",
    "HERE",
    "POD.upper",
]


def is_one_program(kind, factory, header, more=""):
    """Return whether both editions of a class with a factory have the same program."""
    if kind == "attrs":
        record = f"@attrs.define\nclass Order:\n    origin: str = attrs.Factory({factory})\n"
    else:
        record = order(kind, f"origin: str = made({factory})")
    programs = {
        program_of(shop(header + record, number, is_declared=False, more=more)())
        for number in (1, 2)
    }
    return len(programs) == 1


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("factory", FACTORIES)
def test_value_of_the_host_that_a_factory_reads_leaves_the_program_the_same(kind, factory):
    assert is_one_program(kind, factory, HOST)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("factory", ["pod", "lambda: pod()", "functools.partial(pod)"])
def test_edited_helper_of_a_factory_makes_another_program(kind, factory):
    header = "import attrs, functools\ndef pod():\n    return <'a'¦'b'>\n"
    assert not is_one_program(kind, factory, header)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("factory", ["pod", "lambda: pod()"])
def test_value_that_a_method_reads_too_makes_another_program(kind, factory):
    method = "    def where(self) -> str:\n        return pod()\n"
    assert not is_one_program(kind, factory, HOST, method)
