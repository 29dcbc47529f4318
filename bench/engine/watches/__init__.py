"""The cost and the lateness of ten thousand watches of a class, and of a few."""
