"""The command ``history``: past calls and past states, computed from a member's files."""
