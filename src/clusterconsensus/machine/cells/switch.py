"""The internal switch between the two engines of classes. It is no public setting."""

import os

IS_ON = os.environ.get("MACHINE_ON_CELLS") == "1"
"""Whether members, and the direct calls of unit tests, use this engine."""
