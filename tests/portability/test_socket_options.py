"""macOS refuses to set an option of a socket that its peer has reset."""

import asyncio
import errno
from unittest.mock import Mock

from clusterconsensus.etcd import listener


def test_etcd_port_tracks_a_connection_whose_options_are_refused():
    transport, connected = Mock(), set()
    transport.get_extra_info("socket").setsockopt.side_effect = OSError(errno.EINVAL, "reset")

    async def main():
        detector = listener._ProtocolDetector(Mock(), connected, 1)
        detector.connection_made(transport)
        assert connected == {detector}
        detector.connection_lost(None)
        assert not connected

    asyncio.run(main())
