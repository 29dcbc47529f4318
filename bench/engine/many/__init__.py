"""The idle cost of many clusters in three processes."""
