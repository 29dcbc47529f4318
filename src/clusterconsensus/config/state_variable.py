"""Tells a mistyped class in the variable ``STATE`` from a value that is meant for another program.

A store must start despite the latter. With the former it would take a class's directory.
"""

from __future__ import annotations

import os
import re
import sys
import sysconfig
from collections.abc import Mapping
from importlib.machinery import PathFinder
from typing import Any

from clusterconsensus.config.options import STORE_CLUSTER
from clusterconsensus.errors import SettingsError
from clusterconsensus.util.paths import IDENTITY, expand_home
from clusterconsensus.util.variables import text_of, variable_of

_CLASS_NAME = re.compile(r"_?[A-Z]\w*[a-z]\w*")


def is_stray_state(given: Mapping[str, Any]) -> bool:
    """Return whether the option ``state`` comes from a variable that names no class.

    Raises:
        SettingsError: the value looks like a mistyped class, and would create a store.
    """
    text = text_of("state")
    if not text or text != given.get("state") or ":" in text:
        return False
    directory = given.get("directory")
    is_new = directory and not os.path.exists(f"{expand_home(directory)}/{IDENTITY}")
    if is_new and _resembles_class(text, given.get("cluster", STORE_CLUSTER)):
        raise SettingsError(
            f"{variable_of('state')}: {text!r:.200} looks like a mistyped class: write "
            "module:Class, or unset the variable for a store"
        )
    return True


def _resembles_class(text: str, cluster: str) -> bool:
    """Return whether a text ends like a class or a Python file, or begins with a module.

    A single word counts only if the cluster has a name of its own, as that of a class must.
    """
    words = re.findall(r"\w+", text)
    if len(words) < (2 if cluster == STORE_CLUSTER else 1):
        return False
    return bool(_CLASS_NAME.fullmatch(words[-1])) or "py" in words[1:] or _is_module(words[0])


def _is_module(name: str) -> bool:
    """Return whether there is such a module outside the standard library, without importing it."""
    folders = [each for each in ("", *sys.path) if each != sysconfig.get_path("stdlib")]
    found = PathFinder.find_spec(name, folders)
    return found is not None and found.has_location  # a plain folder has none
