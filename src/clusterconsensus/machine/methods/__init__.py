"""The calls of a ``Machine``, from a caller's arguments to its result.

``method`` binds arguments and types results. ``guard`` tells an invalid call from a call of another
version of the class. ``machine.defaults`` preserves the values that a call omits, and defines the
terms that both packages use.
"""
