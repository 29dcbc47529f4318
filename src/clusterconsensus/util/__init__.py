"""Private helpers that know nothing about consensus, and that every layer can use."""
