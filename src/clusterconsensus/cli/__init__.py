"""The ``clusterconsensus`` command. ``parsers`` defines the options and ``commands`` runs them."""

from clusterconsensus.cli.main import main

__all__ = ["main"]
