"""The cost of a class's watches, and the lateness of its timers."""
