"""Compares one Celery application on the store, on three RabbitMQ nodes, and on one Valkey.

One prefork worker runs four tasks at once, with ``acks_late``. The worker and the caller connect to
a follower. All servers listen only on loopback, without TLS.
"""
