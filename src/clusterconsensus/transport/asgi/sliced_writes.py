"""Keeps the unread output of a TLS connection where it can be counted.

The TLS layer encrypts a write of any size at once, and hands it to a transport below, whose buffer
it does not report. It also keeps the memory of its largest write until the connection ends.
"""

import asyncio

lazy from uvicorn.protocols.http.flow_control import FlowControl

SLICE_BYTES = 64 * 1024


class SlicedTransport:
    """A transport that passes its output to TLS in slices, only as fast as the peer reads it."""

    def __init__(self, transport: asyncio.Transport, flow: FlowControl) -> None:
        self._transport = transport
        self._flow = flow
        self._unsent = bytearray()
        self._must_close = False
        self.is_closing = transport.is_closing
        self.abort = transport.abort
        self.pause_reading = transport.pause_reading
        self.resume_reading = transport.resume_reading
        self.get_extra_info = transport.get_extra_info
        self._write = transport.write
        self._encrypted_bytes = transport.get_write_buffer_size
        transport.set_write_buffer_limits(SLICE_BYTES)

    def get_write_buffer_size(self) -> int:
        return len(self._unsent) + self._encrypted_bytes()

    def write(self, data: bytes) -> None:
        if self._flow.write_paused or len(data) > SLICE_BYTES:
            self._unsent += data
            self.flush()
        else:
            self._write(data)

    def close(self) -> None:
        self._must_close = True
        self.flush()

    def flush(self) -> None:
        """Write until TLS pauses. The protocol must call this whenever writing resumes."""
        while self._unsent and not self._flow.write_paused and not self.is_closing():
            data = self._unsent[:SLICE_BYTES]
            del self._unsent[:SLICE_BYTES]
            self._write(data)
        if self._must_close and not self._unsent:
            self._transport.close()
