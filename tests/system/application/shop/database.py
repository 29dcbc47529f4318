"""The books, in Django's ORM, and the shipments, in SQLAlchemy's. All hosts share the database.

It is SQLite, which needs no server. Its connections are counted, because the garbage collector
would otherwise hide those that were never closed.
"""

import os
import sqlite3

import django
from django.conf import settings
from django.db import connection, connections, models
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

PATH = os.environ["SHOP_DATABASE"]

unclosed: set[object] = set()
"""A token for each connection. As in a server's pool, only ``close`` gives a connection back."""


class CountedConnection(sqlite3.Connection):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.token = object()
        unclosed.add(self.token)
        self.execute("pragma synchronous = off")

    def close(self):
        super().close()
        unclosed.discard(self.token)


OPTIONS = {"factory": CountedConnection, "timeout": 600}  # a frozen host can hold the lock

settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": PATH,
            "OPTIONS": OPTIONS | {"transaction_mode": "IMMEDIATE"},
        },
        # It is only read, by the async ORM, which keeps its one connection.
        "risks": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{PATH}.risks"},
    },
    LOGGING_CONFIG=None,
)
django.setup()


class Booking(models.Model):
    key = models.TextField(primary_key=True)
    cents = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "bookings"


class StolenCard(models.Model):
    number = models.TextField()

    class Meta:
        app_label = "shop"


class Embargo(models.Model):
    """Its table exists only where a shop has bought that list."""

    class Meta:
        app_label = "shop"


engine = create_engine(
    f"sqlite:///{PATH}", connect_args=OPTIONS, poolclass=NullPool, hide_parameters=True
)
Session = sessionmaker(engine)


class Base(DeclarativeBase):
    pass


class Shipment(Base):
    __tablename__ = "shipments"
    key: Mapped[str] = mapped_column(primary_key=True)
    address: Mapped[str]


if __name__ == "__main__":
    Base.metadata.create_all(engine)
    with connection.schema_editor() as editor:
        editor.create_model(Booking)
    with connections["risks"].schema_editor() as editor:
        editor.create_model(StolenCard)
    StolenCard.objects.using("risks").bulk_create(StolenCard(number=str(n)) for n in range(20))
