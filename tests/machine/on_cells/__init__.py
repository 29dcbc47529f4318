"""Members whose class is on the engine of cells."""
