"""A closed socket does not prevent other links from flushing."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from agi.core.dht.transport.native import NativeTransport


async def test_socket_closed_by_uvloop_does_not_block_other_flushes() -> None:
    transport = NativeTransport()
    closed, open_ = [Mock(**{"get_extra_info.return_value": None}) for _ in range(2)]
    closed.write.side_effect = RuntimeError("unable to perform operation: the handler is closed")
    for socket in (closed, open_):
        link = transport.new_link(Mock())
        link.connection_made(socket)
        link.send_frame(b"frame")
    await asyncio.sleep(0)
    open_.write.assert_called_once_with(b"frame")
    closed.abort.assert_called_once_with()
