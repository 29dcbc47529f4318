"""The ways to lose a response, and the responses that then refuse the repetition."""

from clusterconsensus import errors
from clusterconsensus.transport.client_protocol import error_reply

LOSSES = ["silent", "broken", "truncated", "corrupt", "unknown"]


def refusal(error):
    reply = error_reply(error)
    return reply.status, reply.content


def expired():
    error = errors.SessionExpiredError("the session has ended")
    error.refusal = errors.NotAppliedError("this attempt had no effect")
    return error


PAGES = {
    **{f"proxy {status}": (status, b"text") for status in (200, 302, 404, 413, 429, 502)},
    "expired session": refusal(expired()),
    **{
        kind.__name__: refusal(kind("refused"))
        for kind in (
            errors.NotAppliedError,
            errors.NoMasterError,
            errors.OverloadedError,
            errors.DeniedError,
            errors.InvalidChangeError,
            errors.ParticipantClosedError,
            errors.RemovedError,
            errors.DivergedError,
            errors.WrongClusterError,
        )
    },
}
