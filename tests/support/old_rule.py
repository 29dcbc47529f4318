"""A base for classes whose failed calls keep their changes, with this version and every release.

A class needs it if it shares its data with a release before 0.17.0, which lacks the keyword.
"""

import clusterconsensus

OPT_OUT = {"atomic_since": None} if hasattr(clusterconsensus, "Table") else {}

IMPORT_EDIT = "from clusterconsensus import Machine", "from tests.support.old_rule import Machine"
"""The text to replace in the source of a program, and its replacement."""


class Machine(clusterconsensus.Machine, **OPT_OUT):
    pass
