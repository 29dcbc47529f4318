"""Pending requests of the application and of external clients.

``submits`` handles changes, ``reads`` linearizable reads, and ``membership_requests`` changes of
membership and leadership. ``client_requests`` relays the changes of external clients.
``flow_control`` limits the data in flight. ``pending`` retries all requests other than changes.
``unknown_outcomes`` keeps timed-out changes for ``retry``.
"""
