"""``clusterconsensus recover``."""

from clusterconsensus.cli.commands.snapshot import run

__all__ = ["run"]
