"""Limits on the size of the wheel and on the work of a store operation: ``make budgets``."""
