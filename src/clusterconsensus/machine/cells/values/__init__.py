"""Turns Python values into cells, and back.

The type of a value selects its *form*, and no annotation takes part. So a value comes back exactly,
and no validator or hook of the application runs.

``forms`` defines a form. ``built_ins``, ``records`` and ``classes`` have the forms of all types,
and ``codec`` collects those of one class. A ``writer`` makes cells, and a ``reader`` makes new
objects from them. ``constants`` keeps large immutable values between calls, and ``templates``
large dicts. ``chunks`` finds the unchanged parts of a large container.
"""
