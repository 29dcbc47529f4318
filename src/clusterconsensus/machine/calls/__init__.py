"""The calls of a ``Machine``, from a caller's arguments to its result.

``methods`` binds arguments and types results, and ``defaults`` adds omitted fields before a call is
logged. ``guard`` tells an invalid call from a call of another version of the class.
"""
