"""Encodes the sessions for frequent bookmarks, at a cost that idle sessions barely raise."""

from clusterconsensus.consensus.sessions import Session, SessionTable, encode_saved


class SessionCache:
    """The latest encoding of each session."""

    def __init__(self) -> None:
        self._encoded: dict[Session, tuple[tuple[float, int, int], bytes]] = {}
        """The keys are objects, because an install may put another session under a number."""

    def export(self, table: SessionTable) -> list[bytes]:
        """Return the same as ``table.export()``."""
        earlier = self._encoded
        self._encoded = {}
        chunks = []
        for session in table.all():
            # An outcome is never replaced, and is only removed when ``acked_below`` rises.
            revision = session.last_time, session.acked_below, len(session.outcomes)
            cached = earlier.get(session)
            if cached is None or cached[0] != revision:
                cached = revision, next(encode_saved([session.save()]))
            self._encoded[session] = cached
            chunks.append(cached[1])
        return chunks
