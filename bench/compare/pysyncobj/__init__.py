"""PySyncObj under the engine's workload."""
