"""The client's side of the protocol in ``store.wire``.

``requests`` sends changes and reads through ``batching``. ``watches`` holds the position of each
watch, and ``watch_feed`` keeps them supplied from a member that is current.
"""
