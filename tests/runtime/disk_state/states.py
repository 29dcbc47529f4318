"""States that keep their data in files, and a workload for them."""

import json
import sqlite3
import time
from contextlib import closing
from itertools import chain

from clusterconsensus import DiskState


class Ledger(DiskState):
    """A list of amounts in SQLite. A change is an amount, and its result is the new total."""

    def __init__(self):
        self.calls = []

    def open(self, directory):
        self.calls.append("open")
        self.path = directory / "ledger.sqlite"
        self.db = sqlite3.connect(self.path, check_same_thread=False, isolation_level=None)
        try:
            self.db.execute("PRAGMA synchronous = OFF")
            self.db.execute("CREATE TABLE IF NOT EXISTS amounts (amount)")
        except sqlite3.Error:
            self.db.close()
            raise

    def close(self):
        self.calls.append("close")
        self.db.close()

    def apply(self, change, context):
        self.calls.append("apply")
        self.db.execute("INSERT INTO amounts VALUES (?)", (change,))
        return sum(self.amounts())

    def amounts(self):
        return [amount for (amount,) in self.db.execute("SELECT amount FROM amounts")]

    def query(self, question):
        return self.amounts()

    def snapshot(self):
        self.calls.append("snapshot")
        return (b"%d\n" % amount for amount in self.amounts())

    def state_digest(self):
        return repr(self.amounts()).encode()

    def install(self, snapshot):
        self.calls.append("install")
        with closing(self.db.cursor()) as cursor:
            cursor.execute("DELETE FROM amounts")
            cursor.executemany("INSERT INTO amounts VALUES (?)", ((int(n),) for n in snapshot))


class Tally(DiskState):
    """Amounts in a text file, and their count in a second file that only ``close`` writes."""

    def open(self, directory):
        self.path = directory / "amounts"
        self.path.touch()
        self.counts = directory / "counts"
        self.counts.mkdir(exist_ok=True)
        saved = self.counts / "count"
        self.count = json.loads(saved.read_text()) if saved.exists() else 0

    def close(self):
        (self.counts / "count").write_text(json.dumps(self.count))

    def apply(self, change, context):
        with open(self.path, "ab") as file:
            file.write(b"%d\n" % change)
        self.count += 1
        return [self.count, self.path.stat().st_size]

    def snapshot(self):
        return b"%d\n" % self.count + self.path.read_bytes()

    def install(self, snapshot):
        self.count = int(snapshot.readline())
        self.path.write_bytes(snapshot.read())


def any_amount(rng):
    return rng.randrange(1000)


class Slow(Ledger):
    """A ledger whose methods keep working for as long as a test lists them in ``held``."""

    def __init__(self, *held):
        super().__init__()
        self.held = set(held)
        self.working = set()

    def work(self, method):
        while method in self.held:
            self.working.add(method)
            time.sleep(0.005)
            yield b""

    def snapshot(self):
        return chain(super().snapshot(), self.work("snapshot"))

    def state_digest(self):
        return chain([super().state_digest()], self.work("state_digest"))
