"""An upgrade of the library is no change of the application's program (V3).

Otherwise members would digest their whole states at each restart, which pauses all changes.
"""

import pytest

from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.program_identity import identity
from tests.system.cluster_lifecycle.releases import releases_from, unpacked

FACTORIES = """
import dataclasses, functools, msgspec, os, pydantic, uuid
from collections import defaultdict
from datetime import UTC, datetime
from tests.support.old_rule import Machine
from clusterconsensus.runtime.versions.replay.program import program_of

PREFIX = "order"

def prefix():
    return PREFIX

def new_id():
    return prefix() + uuid.uuid4().hex + os.environ["POD"]

@dataclasses.dataclass
class Order:
    id: str = dataclasses.field(default_factory=new_id)
    at: datetime = dataclasses.field(default_factory=lambda: datetime.now(UTC))

class Row(msgspec.Struct):
    at: datetime = msgspec.field(default_factory=functools.partial(datetime.now, tz=UTC))
    lines: dict = msgspec.field(default_factory=functools.partial(defaultdict, list))

class User(pydantic.BaseModel):
    id: str = pydantic.Field(default_factory=new_id)
    order: Order = pydantic.Field(default_factory=lambda: Order(id="first"))

class Shop(Machine):
    def add(self, order: Order, row: Row, user: User) -> str:
        return prefix()

print(program_of(Shop()))
"""

COMPILED = """
import functools, sqlite3, zlib
import duckdb, httptools, msgspec
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.runtime.versions.replay.program import program_of

class Bound(functools.partial):
    pass

class Links:
    parse = Bound(httptools.parse_url)

    def apply(self, change, context):
        return duckdb.connect, httptools.parse_url, sqlite3.connect, zlib.crc32, msgspec.convert

print(program_of(Links()), fingerprint(Links()))
"""


@pytest.mark.slow
def test_processes_agree_on_a_class_that_calls_compiled_functions():
    first = identity(SOURCE, COMPILED)
    assert identity(SOURCE, COMPILED) == first
    assert identity(SOURCE, COMPILED.replace("duckdb.connect", "duckdb.sql")) != first


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("release", releases_from(6))
def test_unchanged_class_has_the_program_that_a_release_gave_it(release, tmp_path_factory):
    assert identity(SOURCE) == identity(unpacked(release.commit, tmp_path_factory))


@pytest.mark.slow
def test_factories_without_variables_keep_the_program_of_the_first_release_that_counts_them(
    tmp_path_factory,
):
    released = unpacked("bf797661", tmp_path_factory)  # 0.13.0
    assert identity(SOURCE, FACTORIES) == identity(released, FACTORIES)
