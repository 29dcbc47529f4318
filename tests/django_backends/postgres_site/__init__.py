"""Tasks that hang on a real PostgreSQL server with psycopg's pool. ``make django`` runs them."""
