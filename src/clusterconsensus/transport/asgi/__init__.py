"""The HTTP server that ``HttpTransport``, ``Admin`` and ``EtcdFront`` share."""
