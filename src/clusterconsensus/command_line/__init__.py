"""Argument types and exit statuses that ``cli`` and Django's commands share. Not public."""
