"""States that use SQLAlchemy: correct ones, and ones with a clock in a column's default."""

import contextlib
import datetime
import json
import time

from sqlalchemy import Column, NullPool, create_engine, delete, insert, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.types import DateTime, Float

from clusterconsensus import DiskState, TransactionalState


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]
    in_lambda = Column(Float, default=lambda: time.time())
    wall = Column(Float, default=time.time)
    monotonic = Column(Float, default=time.monotonic)
    stopwatch = Column(Float, default=time.perf_counter)
    date = Column(DateTime, default=datetime.datetime.now)


class Bookmark(Base):
    __tablename__ = "bookmark"
    id: Mapped[int] = mapped_column(primary_key=True)
    value: Mapped[bytes]


TIMES = {
    **dict.fromkeys(["in_lambda", "wall", "monotonic", "stopwatch"], 0.0),
    "date": datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC),
}
"""A value for each column whose default reads a clock."""


class Unpooled(DiskState):
    """Opens a connection for each change."""

    times = TIMES
    options = {"poolclass": NullPool}  # noqa: RUF012

    def open(self, directory):
        self.engine = create_engine(f"sqlite:///{directory}/notes.sqlite", **self.options)
        Base.metadata.create_all(self.engine)

    def close(self):
        self.engine.dispose()

    def transaction(self):
        return self.engine.begin()

    def apply(self, change, context):
        with self.transaction() as connection:
            return connection.execute(insert(Note).values(text=change, **self.times)).lastrowid

    def snapshot(self):
        with self.transaction() as connection:
            return json.dumps(list(connection.scalars(select(Note.text).order_by("id")))).encode()

    def install(self, snapshot):
        with self.transaction() as connection:
            connection.execute(delete(Note))
        for text in json.load(snapshot):
            self.apply(text, None)


class Recycling(Unpooled):
    options = {"pool_size": 1, "max_overflow": 0, "pool_recycle": 3600}  # noqa: RUF012


class Mapper(Recycling, TransactionalState):
    """Uses the ORM, with one session for all changes."""

    def open(self, directory):
        super().open(directory)
        self.session = Session(self.engine)

    def close(self):
        self.commit()
        self.session.close()
        super().close()

    def write_bookmark(self, bookmark):
        self.session.merge(Bookmark(id=1, value=bookmark))
        self.session.flush()

    def read_bookmark(self):
        return self.session.scalar(select(Bookmark.value))

    def commit(self):
        self.session.commit()

    @contextlib.contextmanager
    def transaction(self):
        yield self.session

    def apply(self, change, context):
        with self.session.begin_nested():
            self.session.add(note := Note(text=change, **self.times))
        return note.id
