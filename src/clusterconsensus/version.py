"""The package's version. The build reads it from here."""

__version__ = "0.19.0.dev0"
