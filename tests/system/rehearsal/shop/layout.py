"""The keys of the sessions, in pages that one request can read, and the till's prices."""

PAGE_KEYS = 1000
SESSION_SECONDS = 7200
NET_PRICE = 100
TAX = 20
SLOW_SECONDS = 0.3
"""The application and the load generator both log a request that takes longer."""


def page_prefix(page: int) -> str:
    return f"session/{page}/"


def session_key(number: int) -> str:
    return f"{page_prefix(number // PAGE_KEYS)}{number}"
