"""Transactional states in SQLite and LMDB, and a workload for them.

A change is a number. A positive one is stored as a row, and its result is the number of rows. Any
other is stored too, but then refused. Queries and snapshots use a second connection.
"""

import os
import sqlite3
from contextlib import closing

import lmdb

from clusterconsensus import Refusal, TransactionalState


class NotPositive(Refusal):
    pass


def any_number(rng):
    return rng.randrange(-200, 1000)


class Rows(TransactionalState):
    """The part that does not depend on the database."""

    survives_power_failure = False

    def __init__(self):
        self.calls = []

    def query(self, question):
        return self.rows()

    def snapshot(self):
        return (b"%d\n" % row for row in self.rows())

    def state_digest(self):
        return repr(self.rows()).encode()

    def install(self, snapshot):
        self.calls.append("install")
        self.replace(int(line) for line in snapshot)

    def apply(self, change, context):
        self.calls.append("apply")
        return self.add(change)


class SqliteRows(Rows):
    def open(self, directory):
        self.path = directory / "rows.sqlite"
        self.db = sqlite3.connect(self.path, check_same_thread=False, isolation_level=None)
        try:
            self.db.execute(f"PRAGMA synchronous = {int(self.survives_power_failure)}")
            self.db.execute("PRAGMA journal_mode = WAL")
            self.db.execute("CREATE TABLE IF NOT EXISTS rows (id INTEGER PRIMARY KEY, value)")
            self.db.execute("CREATE TABLE IF NOT EXISTS bookmark (id INTEGER PRIMARY KEY, value)")
        except sqlite3.Error:
            self.db.close()
            raise

    def close(self):
        self.db.close()

    def begin(self):
        if not self.db.in_transaction:
            self.db.execute("BEGIN")

    def write_bookmark(self, bookmark):
        self.begin()
        self.db.execute("REPLACE INTO bookmark VALUES (1, ?)", (bookmark,))

    def read_bookmark(self):
        row = self.db.execute("SELECT value FROM bookmark").fetchone()
        return row[0] if row else None

    def commit(self):
        self.db.commit()

    def add(self, number):
        self.db.execute("SAVEPOINT change")
        count = self.db.execute("INSERT INTO rows VALUES (NULL, ?)", (number,)).lastrowid
        if number <= 0:
            self.undo()
            raise NotPositive(number)
        self.db.execute("RELEASE change")
        return count

    def undo(self):
        self.db.execute("ROLLBACK TO change")
        self.db.execute("RELEASE change")

    def rows(self):
        with closing(sqlite3.connect(self.path)) as reader:
            return [value for (value,) in reader.execute("SELECT value FROM rows ORDER BY id")]

    def replace(self, rows):
        self.begin()
        self.db.execute("DELETE FROM rows")
        self.db.executemany("INSERT INTO rows VALUES (NULL, ?)", ((row,) for row in rows))


class LmdbRows(Rows):
    """LMDB must end a write transaction in the thread that began it."""

    def open(self, directory):
        self.environment = lmdb.open(
            os.fspath(directory),
            map_size=1 << 24,
            max_dbs=1,
            sync=self.survives_power_failure,
            metasync=False,
        )
        self.table = self.environment.open_db(b"rows")
        self.open_transaction = None

    def close(self):
        self.environment.close()

    @property
    def transaction(self):
        if self.open_transaction is None:
            self.open_transaction = self.environment.begin(write=True, buffers=True)
        return self.open_transaction

    def write_bookmark(self, bookmark):
        self.transaction.put(b"bookmark", bookmark)

    def read_bookmark(self):
        return self.transaction.get(b"bookmark")

    def commit(self):
        transaction = self.open_transaction
        self.open_transaction = None
        if transaction is not None:
            transaction.commit()

    def add(self, number):
        with self.environment.begin(self.table, parent=self.transaction, write=True) as change:
            count = change.stat(self.table)["entries"] + 1
            change.put(count.to_bytes(8, "big"), b"%d" % number)
            if number <= 0:
                raise NotPositive(number)
        return count

    def rows(self):
        with self.environment.begin(self.table) as reader:
            return [int(value) for _, value in reader.cursor()]

    def replace(self, rows):
        self.transaction.drop(self.table, delete=False)
        for count, row in enumerate(rows, 1):
            self.transaction.put(count.to_bytes(8, "big"), b"%d" % row, db=self.table)


ENGINES = [SqliteRows, LmdbRows]


class CommitsItself(SqliteRows):
    def add(self, number):
        count = super().add(number)
        self.db.commit()
        return count


class RollsBackAll(SqliteRows):
    def undo(self):
        self.db.rollback()


class BookmarkInFile(SqliteRows):
    """Its bookmark is outside the transaction."""

    def write_bookmark(self, bookmark):
        self.begin()
        self.path.with_name("bookmark").write_bytes(bookmark)

    def read_bookmark(self):
        path = self.path.with_name("bookmark")
        return path.read_bytes() if path.exists() else None
