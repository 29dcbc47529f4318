"""Registers the scheme ``clusterconsensus://`` with Kombu.

Kombu has no entry point for transports, but every Celery process loads those of serializers. This
module therefore also runs in programs that use another broker: it must stay cheap, and never raise.
If all imports are lazy, Kombu loads them too late, so ``_clusterconsensus_startup`` imports this.
"""

from contextlib import suppress

SCHEME = "clusterconsensus"

NO_SERIALIZER = (None, None, "application/x-clusterconsensus")
"""The entry point's value. Without an encoder and a decoder, Kombu records only the name."""

with suppress(Exception):  # any version of Kombu may be installed
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES.setdefault(SCHEME, "clusterconsensus.celery:Transport")
