"""Two readers of a client's HTTP/2 control frames, the fast path and Python: they never differ.

The fast path may leave any frame to Python, and then has not touched the session. For a frame that
it takes, Python sends the same reply and ends in the same state.

Input: frames with short heads, which have one byte each for length, kind, flags and stream.
"""

from collections.abc import Iterator
from itertools import product

from meshlb.core.protocols.http2 import frames
from meshlb.core.protocols.http2.session import Http2Session, RequestStream, SessionError
from tests.native.building import hook

apply_frame = hook("apply_frame")

UNCOMPARED = ("_decoder", "completed_reads", "streams")


class Unanswered(RequestStream):
    def ignore(self, *_: object, **__: object) -> None:
        pass

    on_request = on_headers = on_data = on_end = on_reset = ignore


def new_session() -> Http2Session:
    session = Http2Session(Unanswered, list_bytes_max=8_192, streams_max=4, window_bytes=65_536)
    session.receive_data(frames.PREFACE)
    session.data_to_send()
    return session


def state_of(session: Http2Session) -> object:
    own = {name: getattr(session, name) for name in session.__slots__ if name not in UNCOMPARED}
    return own, {number: stream.send_window for number, stream in session.streams.items()}


def check(given: bytes) -> None:
    """Raise if the readers differ."""
    mixed, plain = new_session(), new_session()
    while len(given) >= 4:
        size, kind, flags, stream_id = given[:4]
        payload, given = given[4 : 4 + size], given[4 + size :]
        frame = frames.FRAME_HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload
        reply = apply_frame(mixed, frame)
        if reply is None:
            assert state_of(mixed) == state_of(plain), "a frame for Python has changed the session"
            try:
                mixed.receive_data(frame)
            except SessionError:
                return
            reply = mixed.data_to_send()
        plain.receive_data(frame)
        assert reply == plain.data_to_send(), f"the replies to {frame!r} differ"
        assert state_of(mixed) == state_of(plain), f"the sessions differ after {frame!r}"


def short(kind: int, payload: bytes = b"", flags: int = 0, stream_id: int = 0) -> bytes:
    return bytes([len(payload), kind, flags, stream_id]) + payload


def seeds() -> Iterator[bytes]:
    idle = short(frames.SETTINGS)
    busy = idle + short(frames.HEADERS, b"\x82", frames.END_HEADERS, 3)
    numbers = (0, 1, 2, 16_383, 16_384, 1 << 24, frames.WINDOW_MAX, 1 << 31)
    for before, number in product((idle, busy), numbers):
        yield before + short(frames.WINDOW_UPDATE, number.to_bytes(4))
        for name in range(1, 10):
            yield before + short(frames.SETTINGS, frames.SETTING.pack(name, number))
    for kind, size, flags in product(range(2, 11), (0, 4, 5, 8), (0, frames.ACK)):
        payload = b"\0\0\0\1\0\0\0\0"[:size]
        yield short(kind, payload, flags)
        yield from (busy + short(kind, payload, flags, number) for number in (0, 1, 2, 3, 5))
