"""A store in which many keys expire at once."""
