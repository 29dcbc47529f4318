"""The ``clusterconsensus`` command. ``parsers`` defines the options and ``commands`` runs them."""

from __future__ import annotations

from clusterconsensus.cli.main import main

__all__ = ["main"]
