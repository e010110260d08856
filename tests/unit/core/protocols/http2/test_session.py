"""Sessions of HTTP/2 with clients, whose faults are those of `h2spec`, and with backends."""

import random
import struct

import hpack
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hyperframe.frame import ContinuationFrame, HeadersFrame

from meshlb.core.protocols.http2 import session as http2_session
from meshlb.core.protocols.http2.frames import DEFAULT_WINDOW, PREFACE, ErrorCode
from meshlb.core.protocols.http2.hpack import Field, encode
from meshlb.core.protocols.http2.session import (
    RESPONSE_CONTINUATIONS_MAX,
    Http2Session,
    RequestStream,
    SessionError,
)

DATA, HEADERS, PRIORITY, RST, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION = range(10)
ACK = END_STREAM = 0x1
END_HEADERS, PADDED, HAS_PRIORITY = 0x4, 0x8, 0x20
BOTH = END_STREAM | END_HEADERS
WINDOW_BYTES = 100_000
LARGEST_WINDOW = (1 << 31) - 1
ASK = encode([(b":method", b"GET"), (b":path", b"/"), (b":scheme", b"http"), (b":authority", b"a")])
CONNECTION, STREAM, FINE = "the connection", "the stream", "nothing"


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    size = len(payload)
    return struct.pack(">HBBBL", size >> 8, size & 0xFF, kind, flags, stream) + payload


def number(value: int) -> bytes:
    return struct.pack(">L", value)


def setting(name: int, value: int) -> bytes:
    return struct.pack(">HL", name, value)


GET = frame(HEADERS, BOTH, 1, ASK)
POST = frame(HEADERS, END_HEADERS, 1, ASK)


class Stream(RequestStream):
    """Keeps what it receives."""

    def __init__(self) -> None:
        super().__init__()
        self.events: list[object] = []

    def on_request(self, fields: list[Field] | None, *, ended: bool) -> None:
        self.events.append(fields)

    def on_headers(self, fields: list[Field]) -> None:
        self.events.append(fields)

    def on_data(self, content: bytes, size_bytes: int) -> None:
        self.events.append(content)

    def on_end(self) -> None:
        self.events.append("end")

    def on_reset(self, code: int, fault: str = "") -> None:
        self.events.append(fault or ErrorCode(code))


class Server:
    """A session that has been greeted."""

    def __init__(self, *, greeted: bool = True, **windows: int) -> None:
        self.made: list[Stream] = []
        self.session = Http2Session(
            self.new_stream,
            list_bytes_max=1_000,
            streams_max=3,
            window_bytes=WINDOW_BYTES,
            **windows,
        )
        if greeted:
            self.session.receive_data(PREFACE + frame(SETTINGS))
            self.session.data_to_send()

    @classmethod
    def asked(cls, request: bytes) -> tuple[Server, Stream]:
        """One that has received a `request`, and the stream of that."""
        server = cls()
        server.session.receive_data(request)
        server.frames()
        [stream] = server.made
        return server, stream

    def new_stream(self) -> Stream:
        self.made.append(Stream())
        return self.made[-1]

    def frames(self) -> list[tuple[int, int, int, bytes]]:
        """What the client gets: kind, flags, stream and payload."""
        sent, found = self.session.data_to_send(), []
        while sent:
            high, low, kind, flags, stream = struct.unpack_from(">HBBBL", sent)
            end = 9 + (high << 8 | low)
            found.append((kind, flags, stream, sent[9:end]))
            sent = sent[end:]
        return found


def outcome(frames: bytes) -> tuple[str, int]:
    """What the last of `frames` costs, and the code."""
    server = Server()
    try:
        server.session.receive_data(frames)
    except SessionError:
        kind, _, _, payload = server.frames()[-1]
        return (CONNECTION if kind == GOAWAY else FINE), struct.unpack_from(">L", payload, 4)[0]
    resets = [payload for kind, _, _, payload in server.frames() if kind == RST]
    return (STREAM, struct.unpack(">L", resets[-1])[0]) if resets else (FINE, 0)


RESET_POST = POST + frame(RST, 0, 1, number(8))
FAULTS = {
    FINE: {
        "an unknown frame": (0, frame(0x16, 0, 0, b"x")),
        "padded HEADERS with a priority": (
            0,
            frame(HEADERS, BOTH | PADDED | HAS_PRIORITY, 1, b"\x02" + bytes(5) + ASK + b"xx"),
        ),
        "a priority alone, then the header list": (
            0,
            frame(HEADERS, END_STREAM | HAS_PRIORITY, 1, bytes(5))
            + frame(CONTINUATION, END_HEADERS, 1, ASK),
        ),
        "a header list in pieces": (
            0,
            frame(HEADERS, END_STREAM, 1, ASK[:2]) + frame(CONTINUATION, END_HEADERS, 1, ASK[2:]),
        ),
        "trailers": (0, POST + frame(HEADERS, BOTH, 1, encode([(b"x", b"1")]))),
        "PRIORITY": (0, frame(PRIORITY, 0, 1, bytes(5))),
        "the largest first window": (0, POST + frame(SETTINGS, 0, 0, setting(4, LARGEST_WINDOW))),
        "the largest connection window": (
            0,
            frame(WINDOW, 0, 0, number(LARGEST_WINDOW - DEFAULT_WINDOW)),
        ),
        "the largest stream window": (
            0,
            POST + frame(WINDOW, 0, 1, number(LARGEST_WINDOW - DEFAULT_WINDOW)),
        ),
        "DATA with only padding": (0, POST + frame(DATA, PADDED, 1, b"\x02\0\0")),
        "an unknown setting": (0, frame(SETTINGS, 0, 0, setting(0xFF, 1))),
    },
    STREAM: {
        "DATA after END_STREAM": (5, GET + frame(DATA, 0, 1, b"x")),
        "HEADERS after END_STREAM": (5, GET + GET),
        "DATA of a stream that was reset": (5, RESET_POST + frame(DATA, 0, 1, b"x")),
        "too many streams": (
            ErrorCode.REFUSED_STREAM,
            b"".join(frame(HEADERS, BOTH, stream, ASK) for stream in (1, 3, 5, 7)),
        ),
        "trailers that end nothing": (1, POST + frame(HEADERS, END_HEADERS, 1, ASK)),
        "a window that grows by nothing": (1, POST + frame(WINDOW, 0, 1, number(0))),
        "a window that grows too large": (3, POST + frame(WINDOW, 0, 1, number((1 << 31) - 1))),
        "more than the window": (3, POST + frame(DATA, 0, 1, bytes(16_000)) * 7),
    },
    CONNECTION: {
        "an unknown frame within a header list": (
            ErrorCode.PROTOCOL_ERROR,
            frame(HEADERS, END_STREAM, 1, ASK) + frame(0x16, 0, 0, b"x"),
        ),
        "DATA within its stream's header list": (
            1,
            POST + frame(HEADERS, END_STREAM, 1) + frame(DATA, 0, 1, b"x"),
        ),
        "padding that lacks one byte": (1, POST + frame(DATA, PADDED, 1, b"\x03\0\0")),
        "DATA of an even stream": (1, frame(HEADERS, BOTH, 3, ASK) + frame(DATA, 0, 2, b"x")),
        "a frame that is too long": (6, frame(DATA, 0, 1, bytes(16_385))),
        "DATA without a stream": (1, frame(DATA, 0, 0, b"x")),
        "DATA of an idle stream": (1, frame(DATA, 0, 1, b"x")),
        "RST_STREAM of an idle stream": (1, frame(RST, 0, 1, number(8))),
        "WINDOW_UPDATE of an idle stream": (1, frame(WINDOW, 0, 1, number(8))),
        "CONTINUATION without HEADERS": (1, frame(CONTINUATION, 0, 1, ASK)),
        "HEADERS of a stream that was reset": (5, RESET_POST + GET),
        "an even stream": (1, frame(HEADERS, BOTH, 2, ASK)),
        "a lower stream": (5, frame(HEADERS, BOTH, 5, ASK) + frame(HEADERS, BOTH, 3, ASK)),
        "HEADERS on stream 0": (1, frame(HEADERS, BOTH, 0, ASK)),
        "the padding is longer than the frame": (
            1,
            frame(HEADERS, BOTH | PADDED, 1, b"\x09" + ASK[:3]),
        ),
        "HEADERS without room for their priority": (
            6,
            frame(HEADERS, BOTH | HAS_PRIORITY, 1, bytes(4)),
        ),
        "HEADERS that depend on themselves": (
            1,
            frame(HEADERS, BOTH | HAS_PRIORITY, 1, number(1) + b"\x10" + ASK),
        ),
        "a header list that is malformed": (9, frame(HEADERS, BOTH, 1, b"\xff")),
        "a header list with another stream's": (
            1,
            frame(HEADERS, END_STREAM, 1, ASK) + frame(CONTINUATION, END_HEADERS, 3, ASK),
        ),
        "too many CONTINUATION frames": (
            ErrorCode.ENHANCE_YOUR_CALM,
            frame(HEADERS, 0, 1, ASK) + frame(CONTINUATION, 0, 1) * 17,
        ),
        "PRIORITY of a wrong size": (6, frame(PRIORITY, 0, 1, bytes(4))),
        "PRIORITY of a stream that depends on itself": (1, frame(PRIORITY, 0, 1, number(1) + b"1")),
        "a first window that makes that of a stream too large": (
            3,
            POST
            + frame(WINDOW, 0, 1, number(1))
            + frame(SETTINGS, 0, 0, setting(4, (1 << 31) - 1)),
        ),
        "PRIORITY without a stream": (1, frame(PRIORITY, 0, 0, number(1) + b"1")),
        "RST_STREAM of a wrong size": (6, POST + frame(RST, 0, 1, bytes(3))),
        "RST_STREAM without a stream": (1, frame(RST, 0, 0, bytes(4))),
        "SETTINGS on a stream other than 0": (1, frame(SETTINGS, 0, 1)),
        "SETTINGS of a wrong size": (6, frame(SETTINGS, 0, 0, bytes(3))),
        "an acknowledgement that says more": (6, frame(SETTINGS, ACK, 0, bytes(6))),
        "ENABLE_PUSH of 2": (1, frame(SETTINGS, 0, 0, setting(2, 2))),
        "a first window that is too large": (3, frame(SETTINGS, 0, 0, setting(4, 1 << 31))),
        "a frame size that is too small": (1, frame(SETTINGS, 0, 0, setting(5, 16_383))),
        "a frame size that is too large": (1, frame(SETTINGS, 0, 0, setting(5, 1 << 24))),
        "PUSH_PROMISE": (1, frame(PUSH, END_HEADERS, 1, number(2) + ASK)),
        "PING of a wrong size": (6, frame(PING, 0, 0, bytes(7))),
        "PING of a stream": (1, frame(PING, 0, 1, bytes(8))),
        "GOAWAY that is too short": (6, frame(GOAWAY, 0, 0, bytes(7))),
        "GOAWAY of a stream": (1, frame(GOAWAY, 0, 1, bytes(8))),
        "a window that grows by nothing": (1, frame(WINDOW, 0, 0, number(0))),
        "a window that grows too large": (3, frame(WINDOW, 0, 0, number((1 << 31) - 1))),
        "WINDOW_UPDATE of a wrong size": (6, frame(WINDOW, 0, 0, bytes(3))),
    },
}


@pytest.mark.parametrize(
    ("costs", "fault"), [(costs, fault) for costs, faults in FAULTS.items() for fault in faults]
)
def test_a_protocol_error_resets_the_stream_or_closes_the_connection(costs, fault):
    code, frames = FAULTS[costs][fault]
    assert outcome(frames) == (costs, code)


@pytest.mark.parametrize(
    "begun",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        PREFACE + frame(PING, 0, 0, bytes(8)),
        PREFACE + frame(SETTINGS, ACK),
    ],
)
def test_a_client_that_does_not_begin_with_its_preface_and_settings_is_refused(begun):
    with pytest.raises(SessionError):
        Server(greeted=False).session.receive_data(begun)


def test_frames_may_come_in_any_pieces():
    whole = PREFACE + frame(SETTINGS) + POST + frame(DATA, PADDED, 1, b"\x02hi..") + GET[:0]
    whole += frame(HEADERS, BOTH, 1, encode([(b"x", b"1")]))
    for size in (1, 2, 7, 30):
        server = Server(greeted=False)
        for at in range(0, len(whole), size):
            server.session.receive_data(whole[at : at + size])
        [stream] = server.made
        assert stream.events[1:] == [b"hi", [(b"x", b"1")], "end"]


def test_the_client_gets_a_response_within_its_windows():
    server, stream = Server.asked(frame(SETTINGS, 0, 0, setting(4, 100)) + GET)
    assert server.session.sendable_bytes(stream) == 100
    server.session.send_fields(stream, encode([(b":status", b"200")]), ended=False)
    server.session.send_data(stream, bytes(100), ended=False)
    assert server.session.sendable_bytes(stream) == 0
    server.session.receive_data(frame(WINDOW, 0, 1, number(5)))
    assert server.session.sendable_bytes(stream) == 5
    server.session.receive_data(frame(SETTINGS, 0, 0, setting(4, 90)))
    assert server.session.sendable_bytes(stream) == 0
    kinds = [kind for kind, *_ in server.frames()]
    assert kinds == [HEADERS, DATA, SETTINGS]
    server.session.send_data(stream, b"", ended=True)
    assert server.session.streams == {}


def test_a_response_that_is_larger_than_a_frame_comes_in_several():
    server, stream = Server.asked(GET)
    assert server.session.sendable_bytes(stream) == DEFAULT_WINDOW
    fields = [(b":status", b"200"), (b"x-long", b"a" * 40_000)]
    server.session.send_fields(stream, encode(fields), ended=False)
    server.session.send_data(stream, bytes(40_000), ended=True)
    sent = server.frames()
    assert [kind for kind, *_ in sent] == [HEADERS, CONTINUATION, CONTINUATION, DATA, DATA, DATA]
    assert [flags for _, flags, *_ in sent] == [0, 0, END_HEADERS, 0, 0, END_STREAM]
    block = b"".join(payload for kind, _, _, payload in sent if kind != DATA)
    assert [tuple(f) for f in hpack.Decoder(1 << 20).decode(block, raw=True)] == fields


@pytest.mark.parametrize("block_bytes", [1, 40_000])
@pytest.mark.parametrize("size", [0, 1, 16_384, 16_385])
def test_a_whole_response_has_the_frames_of_one_in_pieces(block_bytes, size):
    block, content = bytes(block_bytes), bytearray(size)
    sent = []
    for is_whole in (True, False):
        server = Server()
        server.session.receive_data(GET + frame(HEADERS, BOTH, 3, ASK))
        for stream in server.made:  # The first one is told that there is no table.
            if is_whole:
                server.session.send_message(stream, block, content)
            else:
                server.session.send_fields(stream, block, ended=not size)
                if size:
                    server.session.send_data(stream, content, ended=True)
        assert server.session.streams == {}
        rooms = [server.session.sendable_bytes(stream) for stream in server.made]
        sent.append((server.session.data_to_send(), rooms))
    assert sent[0] == sent[1]


def test_windows_grow_as_the_body_is_used():
    server, stream = Server.asked(POST)
    for _ in range(20):
        server.session.receive_data(frame(DATA, 0, 1, bytes(16_000)))
        server.session.acknowledge(stream, 16_000)
    grown = {0: 0, 1: 0}
    for kind, _, stream_id, payload in server.frames():
        assert kind == WINDOW
        grown[stream_id] += struct.unpack(">L", payload)[0]
    assert all(20 * 16_000 - WINDOW_BYTES < by <= 20 * 16_000 for by in grown.values())


@pytest.mark.parametrize(("sent", "fault"), [(b"x" * 4, "shorter"), (b"x" * 6, "longer")])
def test_a_body_of_another_length_than_stated_is_refused(sent, fault):
    server, stream = Server.asked(POST)
    stream.content_bytes_left = 5
    server.session.receive_data(frame(DATA, END_STREAM, 1, sent))
    assert stream.events[-1] == f"body {fault} than Content-Length"
    assert server.session.resets == 1


@pytest.mark.parametrize(("stated", "sent", "used"), [(5, 1, 0), (-1, 7, 6)])
def test_data_that_resets_its_stream_is_credited_to_the_connection_window(stated, sent, used):
    server = Server()
    for stream in range(1, 99, 2):
        server.session.receive_data(frame(HEADERS, END_HEADERS, stream, ASK))
        made = server.made[-1]
        made.content_bytes_left = stated
        server.session.receive_data(frame(DATA, 0, stream, bytes(16_000)) * sent)
        assert made.events[-1] in (
            "body longer than Content-Length",
            "DATA exceeds the stream window",
        )
        server.session.acknowledge(made, used * 16_000)


def test_a_body_ends_exactly_at_its_stated_length():
    server, stream = Server.asked(POST)
    stream.content_bytes_left = 5
    server.session.receive_data(frame(DATA, 0, 1, b"hello") + frame(DATA, 0, 1, b"!"))
    assert stream.events[1:] == [b"hello", "body longer than Content-Length"]


def test_data_for_a_closed_stream_is_credited_to_the_connection_window():
    server, _ = Server.asked(RESET_POST)
    server.session.receive_data(frame(DATA, 0, 1, bytes(WINDOW_BYTES // 10)) * 5)
    grown = [(stream, payload) for kind, _, stream, payload in server.frames() if kind == WINDOW]
    assert grown == [(0, number(WINDOW_BYTES // 2))]


def test_a_request_that_ends_after_the_response_gets_a_window_update():
    """Else curl 7 waits for ever, once it has given up an upload for its answer."""
    server, stream = Server.asked(POST)
    server.session.send_message(stream, ASK, b"no")
    server.frames()
    server.session.receive_data(frame(DATA, END_STREAM, 1))
    assert [kind for kind, *_ in server.frames()] == [WINDOW]


def test_frames_without_a_use_are_counted():
    server = Server()
    for useless_frames in (
        frame(PING, 0, 0, bytes(8)),
        frame(SETTINGS),
        frame(PRIORITY, 0, 1, bytes(5)),
    ):
        server.session.receive_data(useless_frames * 10)
    assert server.session.useless_frames == 31  # With the greeting.


def test_header_lists_for_a_stream_that_was_reset_are_useless():
    server, stream = Server.asked(POST)
    server.session.reset(stream, ErrorCode.NO_ERROR)
    before = server.session.useless_frames
    server.session.receive_data(frame(HEADERS, BOTH, 1) * 10)
    assert server.session.useless_frames == before + 10


def test_window_updates_are_useless_only_beyond_the_bytes_sent():
    server, stream = Server.asked(GET)
    server.session.send_fields(stream, ASK, ended=False)
    server.session.send_data(stream, bytes(1_000), ended=False)
    before = server.session.useless_frames
    byte_by_byte = [frame(WINDOW, 0, stream, number(1)) for stream in (0, 1) for _ in range(1_000)]
    server.session.receive_data(b"".join(byte_by_byte))
    assert server.session.useless_frames == before
    server.session.receive_data(b"".join(byte_by_byte))
    assert server.session.useless_frames == before + 2_000
    server.session.send_data(stream, bytes(500), ended=False)
    server.session.receive_data(frame(WINDOW, 0, 0, number(500)))
    assert server.session.useless_frames == before + 2_000


def test_each_answered_request_offsets_one_reset():
    server = Server()
    for stream in range(1, 100, 2):
        server.session.receive_data(
            frame(HEADERS, BOTH, stream, ASK) + frame(RST, 0, stream, number(8))
        )
    assert server.session.resets == 50
    for stream in range(101, 121, 2):
        server.session.receive_data(frame(HEADERS, BOTH, stream, ASK))
        server.session.send_fields(server.made[-1], ASK, ended=True)
    assert server.session.resets == 40


def test_stalled_streams_do_not_starve_the_connection_window():
    server = Server(window_bytes_max=4 * WINDOW_BYTES, spare_window_bytes=5 * WINDOW_BYTES)
    allowed = {0: 0}
    for stream in (1, 3):
        server.session.receive_data(frame(HEADERS, END_HEADERS, stream, ASK))
        allowed[stream] = WINDOW_BYTES
        for flows in (True, False):  # At first its body is used as it comes, and then no more.
            for _ in range(100):
                size = min(allowed[stream], 10_000)
                if not size:
                    break
                server.session.receive_data(frame(DATA, 0, stream, bytes(size)))
                allowed[stream] -= size
                if flows:
                    server.session.acknowledge(server.made[-1], size)
                for kind, _, number_, payload in server.frames():
                    assert kind == WINDOW
                    allowed[number_] += struct.unpack(">L", payload)[0]
    assert [made.window_bytes for made in server.made] == [4 * WINDOW_BYTES, 3 * WINDOW_BYTES]
    server.session.receive_data(frame(HEADERS, END_HEADERS, 5, ASK))
    for _ in range(WINDOW_BYTES // 10_000):
        server.session.receive_data(frame(DATA, 0, 5, bytes(10_000)))
    assert server.frames() == []


@pytest.mark.parametrize("is_reset", [True, False])
def test_a_closed_streams_extra_window_is_available_to_the_next(is_reset):
    server = Server(spare_window_bytes=2 * WINDOW_BYTES)
    server.session.let_windows_grow(4 * WINDOW_BYTES)
    for stream in range(1, 21, 2):
        server.session.receive_data(frame(HEADERS, END_HEADERS, stream, ASK))
        for _ in range(60):
            server.session.receive_data(frame(DATA, 0, stream, bytes(10_000)))
            server.session.acknowledge(server.made[-1], 10_000)
        assert server.made[-1].window_bytes == 3 * WINDOW_BYTES
        if is_reset:
            server.session.receive_data(frame(RST, 0, stream, number(8)))
        else:
            server.session.receive_data(frame(DATA, END_STREAM, stream))
            server.session.send_message(server.made[-1], ASK, b"")


def test_a_graceful_goaway_accepts_streams_until_the_ping_is_acknowledged():
    server = Server()
    server.session.announce_goaway()
    (left, _, _, named), (ping, _, _, payload) = server.frames()
    assert (left, ping, struct.unpack(">LL", named)) == (GOAWAY, PING, ((1 << 31) - 1, 0))
    other_ack = frame(PING, ACK, 0, bytes(8))
    ack = frame(PING, ACK, 0, payload)
    server.session.receive_data(other_ack + GET + ack + frame(HEADERS, BOTH, 3, ASK) + ack)
    assert len(server.made) == 1
    assert [(kind, stream, payload) for kind, _, stream, payload in server.frames()] == [
        (GOAWAY, 0, number(1) + number(0)),
        (RST, 3, number(ErrorCode.REFUSED_STREAM)),
    ]


def test_an_unsolicited_ping_ack_is_ignored():
    server = Server()
    server.session.receive_data(frame(PING, ACK, 0, b"leaving?") + GET)
    assert len(server.made) == 1


@pytest.mark.parametrize("seed", range(40))
def test_random_frames_are_handled_or_refused(seed):
    rng = random.Random(seed)
    server = Server()
    payloads = [ASK, b"", bytes(4), bytes(5), bytes(8), number(1 << 30), setting(4, 70_000)]
    try:
        for _ in range(300):
            payload = rng.choice([*payloads, rng.randbytes(rng.randrange(40))])
            server.session.receive_data(
                frame(
                    rng.choice([0, 1, 1, 1, 2, 3, 4, 6, 8, 9]),
                    rng.randrange(256),
                    rng.choice([0, 1, 1, 3, 5, 2]),
                    payload,
                )
            )
            for stream in list(server.session.streams.values()):
                if not stream.has_sent_end and rng.random() < 0.3:
                    server.session.send_fields(stream, ASK, ended=rng.random() < 0.5)
                    if not stream.has_sent_end and server.session.sendable_bytes(stream) > 3:
                        server.session.send_data(stream, b"abc", ended=True)
    except SessionError:
        assert server.frames()[-1][0] == GOAWAY


class Client:
    """A session with a server of `h2`."""

    def __init__(self) -> None:
        self.session = Http2Session(
            None, list_bytes_max=16_384, streams_max=100, window_bytes=DEFAULT_WINDOW
        )
        self.server = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        self.server.initiate_connection()

    def talk(self) -> None:
        self.server.receive_data(self.session.data_to_send())
        self.session.receive_data(self.server.data_to_send())

    def begun(self) -> Stream:
        stream = Stream()
        self.session.send_request(stream, ASK, ended=True)
        self.talk()
        return stream


def test_a_response_comes_with_its_body_and_trailers() -> None:
    client = Client()
    stream = client.begun()
    client.server.send_headers(1, [(b":status", b"200")])
    client.server.send_data(1, b"abc")
    client.server.send_headers(1, [(b"x-sum", b"3")], end_stream=True)
    client.talk()
    assert stream.events == [[(b":status", b"200")], b"abc", [(b"x-sum", b"3")], "end"]
    assert not client.session.streams


def test_streams_above_the_last_id_of_a_goaway_are_refused() -> None:
    client = Client()
    first, second = client.begun(), client.begun()
    client.server.close_connection(last_stream_id=1)
    client.talk()
    assert (first.events, second.events) == ([], [ErrorCode.REFUSED_STREAM])
    assert client.session.has_received_goaway
    assert (second.has_sent_end, second.has_received_end) == (True, True)
    assert list(client.session.streams) == [1]


def test_a_header_list_that_is_too_long_costs_its_stream_alone_and_is_named() -> None:
    client = Client()
    first, second = client.begun(), client.begun()
    block = encode([(b":status", b"200"), (b"x-debug", b"x" * 600_000)])
    pieces = [block[at : at + 16_384] for at in range(0, len(block), 16_384)]
    frames = [HeadersFrame(1, pieces[0]), *[ContinuationFrame(1, piece) for piece in pieces[1:]]]
    frames[-1].flags.add("END_HEADERS")
    client.session.receive_data(b"".join([frame.serialize() for frame in frames]))
    client.server.send_headers(3, [(b":status", b"200")], end_stream=True)
    client.talk()
    assert first.events == ["the header list is larger than 16384 bytes"]
    assert second.events == [[(b":status", b"200")], "end"]


@pytest.mark.parametrize("table_bytes", [0, 1, 4_096, 65_536])
def test_the_size_of_the_servers_table_may_change_at_any_time(table_bytes: int) -> None:
    client = Client()
    client.begun()
    for size_bytes in (table_bytes, 0, 100, table_bytes):
        client.server.update_settings({SettingCodes.HEADER_TABLE_SIZE: size_bytes})
        client.talk()
        client.begun()


def test_a_late_response_to_a_long_cancelled_stream_is_ignored() -> None:
    client = Client()
    stream = client.begun()
    client.session.reset(stream, ErrorCode.CANCEL)
    for _ in range(300):
        client.session.reset(client.begun(), ErrorCode.CANCEL)
    late = b"\0\0\1\1\5\0\0\0\1\x88"  # HEADERS of stream 1: `:status: 200`.
    client.session.receive_data(late)
    assert stream.events == []


def test_a_connection_is_retired_when_its_stream_ids_run_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http2_session, "WINDOW_MAX", 5)
    client = Client()
    for _ in range(3):
        assert not client.session.has_received_goaway
        client.session.send_request(Stream(), ASK, ended=True)
    assert client.session.has_received_goaway


@pytest.mark.parametrize(
    ("received", "is_amid_head"),
    [
        (b"", False),
        (GET, False),
        (GET[:3], True),
        (GET[:-1], True),
        (frame(HEADERS, END_STREAM, 1, ASK), True),
        (POST + frame(DATA, 0, 1, b"body")[:-1], False),
        (POST + frame(DATA, 0, 1, b"body")[:9], False),
        (POST + frame(DATA, 0, 3, b"body")[:-1], True),
        (POST + frame(WINDOW, 0, 1, number(1))[:-1], True),
    ],
)
def test_every_partial_frame_but_the_data_of_an_open_stream_is_an_unfinished_head(
    received, is_amid_head
):
    session = Server().session
    session.receive_data(received)
    assert session.is_mid_frame_or_headers == is_amid_head


def test_a_session_knows_whether_it_has_had_streams():
    assert not Server().session.has_had_streams
    assert Server.asked(GET)[0].session.has_had_streams


def test_a_server_begins_with_its_settings_and_a_window_for_all_streams():
    settings = setting(4, WINDOW_BYTES) + setting(6, 1_000) + setting(3, 3) + setting(8, 1)
    more = number(4 * WINDOW_BYTES - DEFAULT_WINDOW)
    assert Server(greeted=False).frames() == [(SETTINGS, 0, 0, settings), (WINDOW, 0, 0, more)]


def test_a_client_forbids_pushes_and_follows_the_limits_of_its_server():
    client = Client()
    client.talk()
    assert client.server.remote_settings.enable_push == 0
    client.session.receive_data(frame(SETTINGS, 0, 0, setting(3, 7) + setting(6, 900)))
    assert (client.session.streams_max, client.session.fields_bytes_max) == (7, 900)


def test_a_ping_is_answered_with_its_payload():
    server = Server()
    server.session.receive_data(frame(PING, 0, 0, b"12345678"))
    assert server.frames() == [(PING, ACK, 0, b"12345678")]


def test_a_stream_gets_the_error_code_of_a_client_reset():
    server, stream = Server.asked(POST)
    assert not server.session.is_idle
    server.session.receive_data(frame(RST, 0, 1, number(ErrorCode.CANCEL)))
    assert stream.events[1:] == [ErrorCode.CANCEL]
    assert (stream.has_sent_end, stream.has_received_end, server.session.is_idle) == (True,) * 3


def test_frames_in_flight_to_a_reset_stream_are_ignored():
    server, stream = Server.asked(POST)
    server.session.reset(stream, ErrorCode.CANCEL)
    server.session.receive_data(frame(DATA, 0, 1, b"x") + frame(HEADERS, BOTH, 1, b""))
    assert server.frames() == [(RST, 0, 1, number(ErrorCode.CANCEL))]
    assert (stream.has_sent_end, stream.has_received_end) == (True, True)


def test_a_stream_whose_body_has_ended_takes_no_more():
    ended = POST + frame(DATA, END_STREAM, 1, b"x")
    assert outcome(ended + frame(DATA, 0, 1, b"y")) == (STREAM, ErrorCode.STREAM_CLOSED)


def test_more_than_the_window_of_the_connection_ends_it():
    session = Http2Session(Stream, list_bytes_max=1_000, streams_max=1, window_bytes=40_000)
    session.receive_data(PREFACE + frame(SETTINGS))
    for stream in (1, 3):  # A stream that is reset keeps what its owner has not acknowledged.
        session.receive_data(frame(HEADERS, END_HEADERS, stream, ASK))
        session.receive_data(frame(DATA, 0, stream, bytes(10_000)) * 4)
        session.receive_data(frame(RST, 0, stream, number(ErrorCode.CANCEL)))
    with pytest.raises(SessionError, match="connection window"):
        session.receive_data(frame(HEADERS, END_HEADERS, 5, ASK) + frame(DATA, 0, 5, b"x"))


def test_empty_data_and_refused_streams_count_against_a_client():
    server, _ = Server.asked(POST)
    before = server.session.useless_frames
    server.session.receive_data(frame(DATA, 0, 1) + frame(DATA, 0, 1, b"x"))
    server.session.receive_data(frame(DATA, END_STREAM, 1))
    server.session.receive_data(b"".join(frame(HEADERS, BOTH, n, ASK) for n in (3, 5, 7)))
    assert (server.session.useless_frames - before, server.session.resets) == (1, 1)


def test_a_leaving_server_names_the_last_request_that_it_has_taken():
    server, _ = Server.asked(frame(HEADERS, BOTH, 5, ASK))
    server.session.announce_goaway()
    server.session.send_goaway(before=5)
    announced, ping, final = server.frames()
    assert announced == (GOAWAY, 0, 0, number((1 << 31) - 1) + number(0))
    assert (ping[:3], final) == ((PING, 0, 0), (GOAWAY, 0, 0, number(3) + number(0)))


def test_only_whole_frames_and_whole_header_lists_are_progress():
    session = Server().session
    progress = [session.completed_reads]
    begun, rest = frame(HEADERS, END_STREAM, 1, ASK), frame(CONTINUATION, END_HEADERS, 1)
    for chunk in (begun[:5], begun[5:], rest):
        session.receive_data(chunk)
        progress.append(session.completed_reads)
    assert progress == [1, 1, 1, 2]


def test_a_response_with_endless_continuations_ends_the_connection() -> None:
    client = Client()
    client.begun()
    more = ContinuationFrame(1, b"\x88").serialize()
    client.session.receive_data(
        HeadersFrame(1, b"\x88").serialize() + more * RESPONSE_CONTINUATIONS_MAX
    )
    with pytest.raises(SessionError, match="too many CONTINUATION"):
        client.session.receive_data(more)


def test_unfinished_headers_on_stream_zero_end_the_connection() -> None:
    client = Client()
    client.begun()
    with pytest.raises(SessionError, match="HEADERS on stream 0"):
        client.session.receive_data(frame(HeadersFrame.type, payload=b"\x88"))


@pytest.mark.parametrize("stream_id", [2, 3, 5])
def test_a_response_without_a_request_ends_the_connection(stream_id):
    client = Client()
    client.begun()
    with pytest.raises(SessionError) as caught:
        client.session.receive_data(frame(HEADERS, BOTH, stream_id, b"\x88"))
    assert caught.value.code == ErrorCode.PROTOCOL_ERROR


def test_a_client_notes_the_acknowledgement_of_its_settings_and_does_not_answer_it():
    session = Client().session
    session.receive_data(frame(SETTINGS))
    session.data_to_send()
    assert not session.has_settings_ack
    session.receive_data(frame(SETTINGS, ACK))
    assert session.has_settings_ack
    assert session.data_to_send() == b""


def test_a_connection_with_the_default_window_sends_no_increment_of_zero():
    server = Server(greeted=False)
    server.session = Http2Session(
        Stream, list_bytes_max=1_000, streams_max=2, window_bytes=DEFAULT_WINDOW // 3
    )
    assert [kind for kind, *_ in server.frames()] == [SETTINGS]


def test_the_preface_is_an_unfinished_head_until_its_last_byte():
    session = Server(greeted=False).session
    session.receive_data(PREFACE[:-1])
    assert session.is_mid_frame_or_headers
    session.receive_data(PREFACE[-1:])
    assert not session.is_mid_frame_or_headers


def test_padding_and_priority_are_not_part_of_a_header_list():
    payload = b"\x02" + bytes(5) + ASK + bytes(2)
    _, stream = Server.asked(frame(HEADERS, BOTH | PADDED | HAS_PRIORITY, 1, payload))
    assert stream.events == [hpack.Decoder().decode(ASK, raw=True)]


def test_lent_streams_count_towards_the_limit():
    server = Server()
    server.session.lent_streams = 2
    server.session.receive_data(GET + frame(HEADERS, BOTH, 3, ASK))
    assert server.frames() == [(RST, 0, 3, number(ErrorCode.REFUSED_STREAM))]


def test_a_session_is_busy_until_its_lent_stream_is_taken_back_and_ends():
    session = Server().session
    session.lent_streams = 1
    assert not session.is_idle
    stream = Stream()
    stream.stream_id = 1
    session.take_back(stream)
    assert session.streams == {1: stream}
    session.reset(stream, ErrorCode.CANCEL)
    assert session.is_idle


def test_a_reused_stream_keeps_nothing_of_its_previous_request():
    server, stream = Server.asked(POST)
    stream.content_bytes_left = 5
    server.session.receive_data(frame(DATA, END_STREAM, 1, b"hello"))
    server.session.acknowledge(stream, 5)
    server.session.send_message(stream, ASK, b"ok")
    server.session.accept = lambda: stream
    server.session.receive_data(frame(HEADERS, END_HEADERS, 3, ASK))
    assert (stream.has_sent_end, stream.has_received_end) == (False, False)
    assert (stream.content_bytes_left, stream.unacknowledged_bytes) == (-1, 0)
    assert (stream.send_window, stream.receive_window) == (DEFAULT_WINDOW, WINDOW_BYTES)


def test_only_the_first_header_list_sets_the_size_of_the_table():
    server, stream = Server.asked(GET)
    server.session.send_fields(stream, ASK, ended=False)
    server.session.send_fields(stream, ASK, ended=True)
    assert server.frames() == [(HEADERS, END_HEADERS, 1, b"\x20" + ASK), (HEADERS, BOTH, 1, ASK)]


@pytest.mark.parametrize(
    ("size", "expected"),
    [
        (16_384, [(HEADERS, END_HEADERS), (DATA, END_STREAM)]),
        (32_768, [(HEADERS, 0), (CONTINUATION, END_HEADERS), (DATA, 0), (DATA, END_STREAM)]),
    ],
)
def test_a_last_frame_that_is_exactly_full_has_the_end_flag(size, expected):
    server, stream = Server.asked(GET)
    block = bytes(size - 1)  # The size of the table takes one byte.
    server.session.send_message(stream, block, bytes(size))
    assert [(kind, flags) for kind, flags, *_ in server.frames()] == expected


def test_the_end_of_a_message_is_not_set_on_the_data_of_another_stream():
    server = Server()
    server.session.receive_data(GET + frame(HEADERS, BOTH, 3, ASK))
    first, second = server.made
    server.session.send_data(first, b"a", ended=False)
    server.session.send_end(second)
    server.session.send_data(first, b"b", ended=False)
    server.session.send_end(first)
    assert server.frames() == [
        (DATA, 0, 1, b"a"),
        (DATA, END_STREAM, 3, b""),
        (DATA, END_STREAM, 1, b"b"),
    ]
    assert server.session.is_idle


def test_the_end_of_a_message_is_not_set_on_data_that_more_data_follows():
    server, stream = Server.asked(GET)
    server.session.send_data(stream, b"a", ended=False)
    server.session.send_data(stream, bytes(20_000), ended=False)
    server.session.send_end(stream)
    *earlier, last = [flags for _, flags, *_ in server.frames()]
    assert (set(earlier), last) == ({0}, END_STREAM)


def test_the_end_of_a_message_whose_data_has_gone_is_a_frame_of_its_own():
    server, stream = Server.asked(GET)
    server.session.send_data(stream, bytes(8), ended=False)
    server.frames()
    server.session.receive_data(frame(PING, 0, 0, bytes(8)))  # Its answer is as long as the data.
    server.session.send_end(stream)
    assert server.frames() == [(PING, ACK, 0, bytes(8)), (DATA, END_STREAM, 1, b"")]


@pytest.mark.parametrize(("flags", "credited"), [(0, [1, 0]), (END_STREAM, [0])])
def test_half_a_window_is_credited_at_once_but_not_to_an_ended_stream(flags, credited):
    server, stream = Server.asked(POST + frame(DATA, 0, 1, bytes(WINDOW_BYTES // 10)) * 5)
    server.session.receive_data(frame(DATA, flags, 1))
    half = WINDOW_BYTES // 2
    server.session.acknowledge(stream, half - 1)
    assert server.frames() == []
    server.session.acknowledge(stream, 1)
    assert server.frames() == [(WINDOW, 0, stream_id, number(half)) for stream_id in credited]


@pytest.mark.parametrize(("body", "is_answered"), [(b"hello", False), (b"he", True)])
def test_a_request_may_end_at_its_stated_length_or_once_it_is_answered(body, is_answered):
    server, stream = Server.asked(POST)
    stream.content_bytes_left = 5
    server.session.send_fields(stream, ASK, ended=is_answered)
    server.session.receive_data(frame(DATA, END_STREAM, 1, body))
    assert stream.events[1:] == [body, "end"]


@pytest.mark.parametrize("last", [frame(DATA, END_STREAM, 1, b"x"), frame(HEADERS, BOTH, 1)])
def test_a_stream_that_resets_itself_at_its_last_frame_gets_no_end(last):
    session = Server().session

    class Refusing(Stream):
        def on_headers(self, fields: list[Field]) -> None:
            session.reset(self, ErrorCode.CANCEL)

        def on_data(self, content: bytes, size_bytes: int) -> None:
            session.reset(self, ErrorCode.CANCEL)

    stream = Refusing()
    session.accept = lambda: stream
    session.receive_data(POST + last)
    assert stream.events[1:] == []
    assert session.is_idle
