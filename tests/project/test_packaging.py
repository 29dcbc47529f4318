"""The wheel includes the compiled library, and can also be built without a compiler."""

import os
import shutil
import sys
import zipfile
from pathlib import Path

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tools.description import check_description

LIBRARY = "clusterconsensus/storage/libdisk_thread.so"


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the sources, with the library of an editable installation."""
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, tmp_path / name)
    unwanted = shutil.ignore_patterns("__pycache__", "verification", "*.so")
    shutil.copytree(ROOT / "src", tmp_path / "src", ignore=unwanted)
    (tmp_path / "src" / LIBRARY).write_text("editable")
    return tmp_path


def build(checkout: Path, target: str = "wheel", **environment: str) -> tuple[int, str, list[Path]]:
    found = run_process(
        [sys.executable, "-m", "hatchling", "build", "-t", target, "-d", "made"],
        cwd=checkout,
        env={**os.environ, "CLUSTERCONSENSUS_COMPILED": "", **environment},
        capture_output=True,
        text=True,
    )
    return found.returncode, found.stderr, [*checkout.glob("made/*.whl")]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="nothing is compiled elsewhere")
@pytest.mark.needs("cc")
def test_wheel_includes_compiled_library_and_platform_tag(checkout: Path) -> None:
    status, trouble, [wheel] = build(checkout)
    assert status == 0, trouble
    assert "-py3-none-linux_" in wheel.name
    with zipfile.ZipFile(wheel) as archive:
        assert archive.read(LIBRARY).startswith(b"\x7fELF")


@pytest.mark.slow
@pytest.mark.parametrize("target", ["sdist", "wheel"])
def test_build_keeps_the_library_of_an_editable_installation(checkout, target):
    assert build(checkout, target, CC="false")[0] == 0
    assert (checkout / "src" / LIBRARY).read_text() == "editable"


@pytest.mark.slow
@pytest.mark.parametrize("compiler", ["/missing/cc", "false", "true"])
def test_wheel_is_pure_python_if_the_compiler_fails(checkout: Path, compiler: str) -> None:
    status, trouble, [wheel] = build(checkout, CC=compiler)
    assert status == 0, trouble
    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert LIBRARY not in archive.namelist()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="nothing is compiled elsewhere")
def test_build_fails_with_reason_if_required_compilation_fails(checkout: Path) -> None:
    status, trouble, wheels = build(checkout, CC="/missing/cc", CLUSTERCONSENSUS_COMPILED="1")
    assert status != 0
    assert "disk_thread.c cannot be compiled" in trouble
    assert "/missing/cc" in trouble
    assert not wheels


@pytest.mark.slow
@pytest.mark.parametrize("target", ["sdist", "wheel"])
def test_description_follows_the_readme_without_relative_links(checkout, target):
    status, errors, _ = build(checkout, target, CLUSTERCONSENSUS_COMPILED="0")
    assert status == 0, errors
    [artifact] = checkout.glob("made/*")
    check_description(artifact)
