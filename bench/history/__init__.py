"""The cost of keeping a class's history, and of listing it."""
