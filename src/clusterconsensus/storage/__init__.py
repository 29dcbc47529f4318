"""A member's durable storage: the identity, journal and snapshots in its data directory."""
