"""A process whose threads make blocking deposits. Arguments: ``PARENT TARGET THREADS FIRST``.

Each thread has an account of its own, from index ``FIRST`` on.
"""

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import msgspec

from bench.compare.classes.system import ACCOUNTS, DEPOSIT_CENTS, ClientTarget, Target
from bench.support.processes import Command, die_with_parent, serve_blocking

DEPOSIT = "UPDATE accounts SET balance = balance + %s WHERE name = %s RETURNING balance"

type Deposit = Callable[[str], object]


def _on_class(target: ClientTarget, threads: int, stack: ExitStack) -> list[Deposit]:
    """Return a function for each thread. They share one client."""
    from bench.compare.classes.ours_service import Accounts
    from clusterconsensus import Tls, sync

    tls = Tls(**target.tls_files) if target.tls_files else None
    client = stack.enter_context(sync.Client(target.addresses, target.cluster, tls=tls))
    width = target.name_width
    return [lambda name: client.call(Accounts.deposit, name.ljust(width), DEPOSIT_CENTS)] * threads


def _on_postgres(url: str, stack: ExitStack) -> Deposit:
    """Return a function for one thread, which has a connection of its own."""
    import psycopg

    connection = stack.enter_context(psycopg.connect(url, autocommit=True, prepare_threshold=0))
    cursor = connection.cursor()
    return lambda name: cursor.execute(DEPOSIT, (DEPOSIT_CENTS, name)).fetchone()


def _count_deposits(deposit: Deposit, account: str, command: Command) -> int:
    count = 0
    while count < command.count or time.monotonic() < command.at:
        deposit(account)
        count += 1
    return count


def main() -> None:
    die_with_parent()
    target = msgspec.json.decode(sys.argv[2], type=Target)
    threads, first = map(int, sys.argv[3:])
    accounts = ACCOUNTS[first : first + threads]
    with ExitStack() as stack, ThreadPoolExecutor(threads) as pool:
        if isinstance(target, ClientTarget):
            deposits = _on_class(target, threads, stack)
        else:
            deposits = [_on_postgres(target, stack) for _ in accounts]

        def run(command: Command) -> dict[str, int]:
            """Deposit ``count`` times and until the time ``at``. Return each account's count."""
            counts = pool.map(_count_deposits, deposits, accounts, [command] * threads)
            return dict(zip(accounts, counts, strict=True))

        serve_blocking(run)


if __name__ == "__main__":
    main()
