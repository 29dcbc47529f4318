"""The defaults of a ``Machine``'s parameters and fields, which can differ between its versions.

A field that a call omits keeps its value in one of three ways:

* A plain constant is recorded once for a group of calls (``recorded``), and another
  version uses it through ``changed``.
* ``computed`` adds a computed value to the call's data, if its record accepts it like a given one.
* ``logged`` attaches every other value to the call, and ``restored`` applies it.

``usage`` records the defaults that a member has given to data which is older than a field, and
``tables`` compares the defaults of two versions.

A *record* is a value with named fields, such as a dataclass; a *model* is a record of pydantic. A
*hook* is code that runs when a record is built, such as a validator or ``__post_init__``. *Plain
data* is what a codec decodes: dicts, lists and scalars. A value is *given* if it is in the call's
plain data. A *group* is the calls that a member submits together. An *attachment* holds the
defaults that are logged in full beside one call.
"""
