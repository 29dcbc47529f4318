"""The longest call while the master snapshots a large replicated class, beside PySyncObj."""
