"""The public face of a member: ``Participant``. ``client_handler`` answers clients that are no
members."""

from clusterconsensus.participant.participant import Participant

__all__ = ["Participant"]
