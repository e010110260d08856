"""A tally continues in another process."""

import msgpack

from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy, OpeningRequest
from meshlb.tunnel.tally import TunnelTally


def test_a_half_closed_tunnel_keeps_its_figures_even_from_a_later_release() -> None:
    written: list[ConnectionLine] = []
    request = OpeningRequest("7", "CONNECT", "a.example:443")
    begun = ConnectionLine("CONNECT", "::1", duration_s=1e6, tried=("a", "b"), request=request)
    first = TunnelTally(begun, lambda line, _: written.append(line))
    first.sent_bytes += 5
    first.note_end(EndedBy.CLIENT)
    message = msgpack.packb({**first.pack(), "unknown": 1})
    second = TunnelTally.unpack(msgpack.unpackb(message), lambda line, _: written.append(line))
    second.sent_bytes += 2
    second.note_end(EndedBy.BACKEND)
    second.finish()
    (line,) = written
    assert (line.sent_bytes, line.ended_by, line.error) == (7, "client", None)
    assert (line.request, line.tried) == (request, begun.tried)
    assert line.duration_s >= begun.duration_s
