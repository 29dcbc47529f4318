"""The start of a store after a crash."""
