"""Mutation testing: plant small bugs in memory, and list those that no test notices."""
