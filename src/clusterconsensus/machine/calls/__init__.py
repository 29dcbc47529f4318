"""The calls of a ``Machine``, from a caller's arguments to its result.

``methods`` binds arguments and types results. ``guard`` tells an invalid call from a call of
another version of the class. An omitted field keeps its value in one of three ways:

* A plain constant is recorded once for a group of calls (``recorded_defaults``), and another
  version uses it through ``changed_defaults``.
* ``defaults`` adds a computed value to the call's data, if its record accepts it like a given one.
* ``logged_defaults`` attaches every other value to the call, and ``restored_defaults`` applies it.

A *record* is a value with named fields, such as a dataclass; a *model* is a record of pydantic. A
*hook* is code that runs when a record is built, such as a validator or ``__post_init__``. *Plain
data* is what a codec decodes: dicts, lists and scalars. A *group* is the calls that a member
submits together. An *attachment* holds the defaults that are logged in full beside one call.
"""
