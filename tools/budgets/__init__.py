"""Limits on the work of an operation, and a report of the wheel's size: ``make budgets``."""
