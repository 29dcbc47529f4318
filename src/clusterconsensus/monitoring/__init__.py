"""How a participant is seen from outside.

``metrics`` is the table of what is measured, ``prometheus`` the same for a Prometheus registry,
``tracing`` is for OpenTelemetry. ``health`` says what a status means, and ``event_text`` what an
event means, to a person. Each module needs only its own extra, and is imported only by who asks for
it.
"""
