"""Looking up built-in and third-party transports by name."""

import textwrap
from pathlib import Path

import pytest

from clusterconsensus import Settings, TcpTransport, TransportError, make_transport, transports

MODULE = """
class Pigeons:
    def __init__(self, address, *, settings=None, birds=1):
        self.address, self.settings, self.birds = address, settings, birds
"""


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory of installed packages with one in it, which registers some transports."""
    (tmp_path / "pigeons.py").write_text(MODULE)
    (tmp_path / "lofty.py").write_text("import a_module_that_is_not_there\n")
    register(
        tmp_path,
        "pigeon-post",
        """
        pigeons = pigeons:Pigeons
        feathers = pigeons:Feathers
        lofty = lofty:Loft
        """,
    )
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def register(site: Path, package: str, points: str) -> None:
    info = site / f"{package.replace('-', '_')}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
    group = "[clusterconsensus.transports]\n"
    (info / "entry_points.txt").write_text(group + textwrap.dedent(points))


def test_tcp_transport_is_registered() -> None:
    assert transports()["tcp"] == "clusterconsensus"
    settings = Settings(max_message_bytes=9 * 1024 * 1024)
    made = make_transport("tcp", "127.0.0.1:0", settings=settings)
    assert isinstance(made, TcpTransport)
    assert made.max_message_bytes == settings.max_message_bytes


@pytest.mark.usefixtures("install")
def test_third_party_package_can_register_transport() -> None:
    assert transports()["pigeons"] == "pigeon-post"
    assert list(transports()) == sorted(transports())
    made = make_transport("pigeons", "loft:1", birds=3)
    assert vars(made) == {"address": "loft:1", "settings": None, "birds": 3}


@pytest.mark.usefixtures("install")
def test_unknown_transport_error_lists_installed_ones() -> None:
    with pytest.raises(TransportError, match=r"no transport 'smoke'; installed: .*pigeons, tcp"):
        make_transport("smoke", "127.0.0.1:0")


@pytest.mark.usefixtures("install")
@pytest.mark.parametrize(
    ("name", "reason"), [("lofty", "a_module_that_is_not_there"), ("feathers", "Feathers")]
)
def test_transport_load_failure_includes_reason(name: str, reason: str) -> None:
    with pytest.raises(TransportError, match=f"'{name}' of pigeon-post cannot be .*{reason}"):
        make_transport(name, "127.0.0.1:0")


def test_name_registered_by_two_packages_is_rejected(install: Path) -> None:
    register(install, "other-birds", "pigeons = other:Birds")
    with pytest.raises(TransportError, match=r"pigeon-post and other-birds|other-birds and pig"):
        make_transport("pigeons", "loft:1")
