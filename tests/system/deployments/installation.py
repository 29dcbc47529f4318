"""Installs the checkout as its users would: in virtual environments, and in three images."""

import re
import shutil
import sys
import tomllib
from pathlib import Path

from tests.harness.processes import ROOT
from tests.support.documents import read
from tests.system.deployments import shipped
from tests.system.deployments.commands import run
from tests.system.deployments.debian import CACHE, DEBIAN, built
from tests.system.deployments.machine import Machine

INSTALLED = CACHE / "installed"
"""Holds ``files``, to be laid over a host's root, and a ``.tar`` file of each image."""

SOURCES = ("src", "pyproject.toml", "hatch_build.py", "README.md", "LICENSE", ".dockerignore")
SHOP = Path(__file__).with_name("shop.py")
INSTALL = """
export PIP_NO_INDEX=1 PIP_FIND_LINKS=/build/wheels
python -m venv /srv/shop/venv
/srv/shop/venv/bin/pip install '/build/source[celery,web]' flask gunicorn
python -m venv /opt/clusterconsensus
/opt/clusterconsensus/bin/pip install '/build/source[cli,http,certs,prometheus]'
cp /build/shop.py /srv/shop
mkdir /build/files
cp -a --parents /srv/shop /opt/clusterconsensus /build/files

systemctl start docker
docker import -c 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' /debian/slim.tar python:3.15-slim
docker import /debian/full.tar full
cp -a /build/wheels /tmp
printf '%s\\n' 'FROM full' 'COPY . /wheels' 'ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels' |
    docker build -t python:3.15 -f - /tmp/wheels
printf '%s\\n' 'FROM python:3.15-slim' 'COPY . /srv/shop' 'WORKDIR /srv/shop' \\
    'ENV PATH=/srv/shop/venv/bin:$PATH' 'CMD ["sleep", "infinity"]' |
    docker build -t shop:latest -f - /srv/shop
docker save shop:latest > /build/shop.tar
cd /build/source
"""
CONTAINERFILES = {"store": "Containerfile", "celery-shop": "celery/Containerfile"}
"""The shipped recipe of each image."""


def prepared(build_inside):
    """Return a block in which ``INSTALLED`` is ready. The argument runs ``build`` in namespaces."""
    listed = run("git", "ls-files", "-co", "--exclude-standard", *SOURCES, cwd=ROOT).splitlines()
    files = {name: (ROOT / name).read_bytes() for name in listed if (ROOT / name).exists()}
    for name in (*CONTAINERFILES.values(), "celery/shop.py"):
        files[f"examples/deploy/{name}"] = shipped.file(name).encode()
    recipes = [(DEBIAN / "inputs").read_bytes(), INSTALL.encode(), SHOP.read_bytes()]
    return built(INSTALLED, [*files.values(), *recipes], lambda: (_collect(files), build_inside()))


def _collect(files):
    """Write the sources, and download their dependencies."""
    for name, content in files.items():
        (path := INSTALLED / "source" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    shutil.copy(SHOP, INSTALLED)
    project = tomllib.loads(read(ROOT / "pyproject.toml"))
    needed = project["build-system"]["requires"] + project["project"]["dependencies"]
    for extra in ("cli", "http", "certs", "cron", "prometheus", "etcd", "fast", "celery"):
        needed += project["project"]["optional-dependencies"][extra]
    run(
        *(sys.executable, "-m", "pip", "download", "--dest", INSTALLED / "wheels"),
        *("--only-binary", ":all:", "flask", "gunicorn"),
        *(each for each in needed if not each.startswith("clusterconsensus")),
        seconds=900,
    )


def build(workspace):
    """Build everything on a host without a route, with the commands in the Containerfiles."""
    machine = Machine("builder", "10.0.0.1", workspace, DEBIAN / "root")
    run("mount", "--bind", INSTALLED, machine.add_disk("/build"))
    run("mount", "--bind", DEBIAN, machine.add_disk("/debian"))
    machine.boot()
    script = INSTALL
    for image, file in CONTAINERFILES.items():
        command = re.search(r"docker build .*-t (\S+) .*", shipped.file(file))
        script += f"{command[0]}\ndocker save {command[1]} > /build/{image}.tar\n"
    machine.shell(script, seconds=1800)
    machine.cut_power()
