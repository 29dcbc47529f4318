"""Output reaches TLS in order, in slices, and only while the peer reads."""

from unittest.mock import Mock

from clusterconsensus.transport.asgi.sliced_writes import SLICE_BYTES, SlicedTransport


def test_queued_output_is_sent_in_order_before_the_connection_closes():
    def write(data):
        written.append(data)
        flow.write_paused = True

    written = []
    flow = Mock(write_paused=False)
    tls = Mock(write=write, is_closing=lambda: False, get_write_buffer_size=lambda: 10)
    transport = SlicedTransport(tls, flow)
    transport.write(b"a" * SLICE_BYTES + b"b")
    transport.write(b"c")
    transport.close()
    assert transport.get_write_buffer_size() == 12
    assert not tls.close.called
    flow.write_paused = False
    transport.flush()
    assert written == [b"a" * SLICE_BYTES, b"bc"]
    assert tls.close.called


def test_nothing_is_written_after_a_write_has_lost_the_connection():
    written = []
    tls = Mock(write=written.append, is_closing=lambda: bool(written))
    SlicedTransport(tls, Mock(write_paused=False)).write(bytes(3 * SLICE_BYTES))
    assert len(written) == 1


def test_connection_stays_open_after_its_output_is_sent():
    tls = Mock(is_closing=lambda: False)
    SlicedTransport(tls, Mock(write_paused=False)).write(bytes(2 * SLICE_BYTES))
    assert (tls.write.call_count, tls.close.called) == (2, False)
