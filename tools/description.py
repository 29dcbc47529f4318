"""Checks the description in a built distribution. It imports only the standard library."""

import re
import tarfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def metadata_of(artifact: Path) -> str:
    if artifact.suffix == ".whl":
        with zipfile.ZipFile(artifact) as wheel:
            [name] = [name for name in wheel.namelist() if name.endswith("/METADATA")]
            return wheel.read(name).decode()
    with tarfile.open(artifact) as sdist:
        return (
            sdist.extractfile(f"{artifact.name.removesuffix('.tar.gz')}/PKG-INFO").read().decode()
        )


def check_description(artifact: Path) -> None:
    """Assert that the description follows the README, and works without the repository."""
    headers, _, text = metadata_of(artifact).partition("\n\n")
    assert "Description-Content-Type: text/markdown" in headers
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    for kept in (r"(?s)```python.*?```", r"(?m)^#+ .*", r"(?m)^\|.*\d.*", r"\w+://[^\s)]+"):
        assert re.findall(kept, text) == re.findall(kept, readme), kept
    prose = re.sub(r"(?s)```.*?```", "", text)
    dead = re.findall(r"(?m)\]\((?!https?:).*|^\[.*\]:.*|<(?:a|img) .*|In a checkout", prose)
    assert not dead, dead
    assert set(re.findall(r"pip install '?([\w.]+)", text)) == {"clusterconsensus"}
    for path in re.findall(r"`((?:docs|examples)/[^`]+)`", prose):
        assert (ROOT / path).exists(), path
