"""A program that evaluates the package's annotations, and prints the faults and a count."""

import inspect
import pkgutil
import sys
from annotationlib import get_annotations
from functools import cached_property
from importlib import import_module
from typing import TypeAliasType

EXTRAS = (
    *("argcomplete", "celery", "cronsim", "cryptography", "django", "google", "grpc", "hpack"),
    *("httptools", "kombu", "limits", "opentelemetry", "prometheus_client", "pydantic"),
    *("pydantic_core", "rich", "starlette", "uvicorn", "uvloop", "zlib_ng"),
)
NOT_IMPORTED = (
    ".__main__",
    ".libdisk_thread",  # a C library
    *(".beat_rows", ".django_beat"),  # django-celery-beat needs an environment of its own
)
PUBLIC = ("", ".client", ".jobs", ".simulation", ".store", ".sync", ".testing")


def faults_in(thing, package, seen, *, is_public=False):
    """Yield the errors of evaluating an object's annotations, and those of its members."""
    if isinstance(thing, property):
        parts = [thing.fget, thing.fset]
    elif isinstance(thing, cached_property):
        parts = [thing.func]
    elif isinstance(thing, classmethod | staticmethod):
        parts = [thing.__func__]
    elif id(thing) in seen or not str(getattr(thing, "__module__", "")).startswith(package):
        return
    else:
        seen.add(id(thing))
        try:
            if isinstance(thing, TypeAliasType):
                _ = thing.__value__
            elif inspect.isclass(thing) or inspect.isfunction(thing):
                get_annotations(thing)
        except Exception as error:
            yield f"{thing.__module__}.{getattr(thing, '__qualname__', thing)}: {error!r}"
        parts = [*members(thing, is_public)] if inspect.isclass(thing) else []
        if callable(thing):
            parts.append(getattr(thing, "__wrapped__", None))
    for part in parts:
        yield from faults_in(part, package, seen, is_public=is_public)


def members(kind, is_public):
    for base in kind.__mro__:
        for name, member in [*vars(base).items()]:
            if not (is_public and name.startswith("_") and not name.endswith("__")):
                yield member


def everything():
    """Yield the variables of all modules, after evaluating each module's own annotations."""
    from django.conf import settings

    settings.configure()
    path = import_module("clusterconsensus").__path__
    for found in pkgutil.walk_packages(path, "clusterconsensus."):
        if not found.name.endswith(NOT_IMPORTED):
            module = import_module(found.name)
            get_annotations(module)
            yield from [getattr(module, name) for name in dir(module)]


def public_without_extras():
    sys.modules.update(dict.fromkeys(EXTRAS))
    for name in PUBLIC:
        package = import_module(f"clusterconsensus{name}")
        for export in getattr(package, "__all__", ["Client"]):
            try:
                yield getattr(package, export)
            except ModuleNotFoundError as error:
                if error.name.partition(".")[0] not in EXTRAS:
                    raise


if __name__ == "__main__":
    is_public = sys.argv[1] == "without-extras"
    seen = set()
    for thing in [*(public_without_extras() if is_public else everything())]:
        for fault in faults_in(thing, "clusterconsensus", seen, is_public=is_public):
            print(fault)
    print(len(seen))
