"""The classes of ``datetime`` for constants, even if a test has replaced them by subclasses.

freezegun runs the lazy imports of all modules while its classes are in place. Afterwards it
restores the variables of each module, but not a table that was built from them.
"""

import datetime


def _original[ClassT: type](cls: ClassT) -> ClassT:
    return next(each for each in cls.__mro__ if each.__module__ == "datetime")  # type: ignore[return-value]


class Standard:
    """The original classes. freezegun would replace them as variables of this module."""

    date = _original(datetime.date)
    datetime = _original(datetime.datetime)
