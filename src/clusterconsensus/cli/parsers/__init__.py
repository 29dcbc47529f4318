"""Argument parsers. They import no optional dependency, so ``--help`` always works."""
