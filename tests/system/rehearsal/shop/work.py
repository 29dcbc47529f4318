"""The effects of jobs and lock holders: lines in a file outside the clusters."""

import os
import time

_file = os.open(os.environ["SHOP_WORK"], os.O_WRONLY | os.O_APPEND)


def record(kind: str, number: int) -> None:
    os.write(_file, f"{kind} {number}\n".encode())


def ship(order: bytes) -> None:
    record("order", int(order))
    time.sleep(0.02)  # a job that is interrupted here runs again


def report(tick) -> None:
    record("tick", round(tick.time.timestamp()))


def count_stock(token: int) -> None:
    record("enter", token)
    time.sleep(0.01)
    record("leave", token)
