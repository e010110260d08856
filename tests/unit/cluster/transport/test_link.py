"""Links over a real pair of sockets, plain and inside TLS; time by a clock that jumps."""

import ctypes
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

from meshlb.cluster.transport.link import KEEPALIVE_S, OUTBOX_BYTES_MAX, RECEIVE_TIMEOUT_S, Link
from meshlb.logs.bugs import bugs
from meshlb.model import Address, BootId, KeyId, NodeName
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import write_some
from meshlb.net.tls import openssl
from meshlb.net.tls.between_nodes import MemberStream, MutualTls, TlsStream
from meshlb.wire.codec import decode, encode, encode_message
from meshlb.wire.handshake import Identity, SecureStream
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import Ack, Delta, Message, Nack, Ping
from meshlb.wire.seal import FrameOpener, FrameSealer
from meshlb.wire.values import Lease, LeaseEnd, ValueKey
from meshlb.wire.versions import ALL_FEATURES, VERSION_MAX, Dialect
from tests.fakes.certificates import Authority
from tests.tasks import running_tasks

PEER = Identity(NodeName("peer"), BootId(2), Address("127.0.0.1", 1))
OUT, IN = b"o" * 32, b"i" * 32
ALL = Dialect(VERSION_MAX, ALL_FEATURES)
READ_BYTES = 65_536
CHUNK = b"x" * 30_000

Kind = MutualTls | None


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> MutualTls:
    authority = Authority(tmp_path_factory.mktemp("link"))
    files = authority.sign("peer")
    return MutualTls.load(cert=files.cert, key=files.key, ca=authority.ca, verify_names=False)


@pytest.fixture(params=["plain", "tls"])
def kind(request: pytest.FixtureRequest, tls: MutualTls) -> Kind:
    return tls if request.param == "tls" else None


async def connected(kind: Kind) -> tuple[MemberStream, MemberStream]:
    ours, theirs = (
        trio.SocketStream(trio.socket.from_stdlib_socket(end)) for end in socket.socketpair()
    )
    if kind is None:
        return ours, theirs
    ends = (
        TlsStream(ours, kind.client, server_side=False),
        TlsStream(theirs, kind.server, server_side=True),
    )
    async with trio.open_nursery() as nursery:
        for end in ends:
            nursery.start_soon(end.do_handshake)
    return ends


class RunningLink:
    """A link that runs, and the other end of its connection in the hands of the test."""

    def __init__(
        self,
        reactor: Reactor,
        ours: MemberStream,
        theirs: MemberStream,
        *,
        rest: bytes,
        dialect: Dialect,
    ) -> None:
        self.ours, self.stream = ours, theirs
        self.raw = theirs.raw if isinstance(theirs, TlsStream) else theirs
        self.sealer, self.opener = FrameSealer(IN), FrameOpener(OUT)
        self.heard: list[tuple[Message, ...]] = []
        self.unknown: list[int] = []
        self.frames: list[tuple[Message, ...]] = []
        self.lows = 0
        sides = FrameSealer(OUT), FrameOpener(IN)
        self.link = Link(
            ours,
            SecureStream(PEER, dialect, KeyId(b"key1"), *sides, rest),
            reactor=reactor,
            dialled=None,
            now=trio.current_time(),
            on_low=self._low,
            on_unknown=self.unknown.append,
        )

    def _low(self) -> None:
        self.lows += 1

    async def run(self) -> None:
        await self.link.run(self)

    def deliver(self, link: Link, messages: tuple[Message, ...]) -> None:
        assert link is self.link
        self.heard.append(messages)
        if Ack(7) in messages:
            link.send(Ack(8))
            link.flush()
        if Ack(0) in messages:
            raise RuntimeError("a bug")

    async def say(self, *messages: Message) -> None:
        await self.stream.send_all(self.sealer.seal(encode(messages)))

    def on_wire(self, *messages: Message) -> bytes:
        frame = self.sealer.seal(encode(messages))
        return self.stream.encrypt(frame) if isinstance(self.stream, TlsStream) else frame

    async def frame(self) -> tuple[Message, ...]:
        while not self.frames:
            chunk = bytes(await self.stream.receive_some(READ_BYTES))
            assert chunk, f"the link has ended: {self.link.close_reason}"
            self.frames += [decode(plain) for plain in self.opener.receive(chunk)]
        return self.frames.pop(0)

    def fill(self) -> None:
        """With more than the kernel takes."""
        while self.link.has_outbox_space:
            self.link.enqueue(CHUNK)
        self.link.flush()


@asynccontextmanager
async def linked(
    kind: Kind, rest: bytes = b"", dialect: Dialect = ALL
) -> AsyncIterator[RunningLink]:
    ours, theirs = await connected(kind)
    if rest:  # The handshake reads only a part of what has arrived.
        for start in range(0, len(rest), 10):
            await theirs.send_all(rest[start : start + 10])
        rest = bytes(await ours.receive_some(5))
    reactor = Reactor()
    rig = RunningLink(reactor, ours, theirs, rest=rest, dialect=dialect)
    async with running_tasks(reactor.run, rig.run):
        await trio.testing.wait_all_tasks_blocked()
        yield rig
    assert len(reactor) == 0
    reactor.close()
    await rig.stream.aclose()


async def test_a_flush_sends_queued_messages_in_one_frame(kind: Kind) -> None:
    async with linked(kind) as rig:
        for seq in range(1, 6):
            rig.link.enqueue(encode_message(Ack(seq)))
        rig.link.flush()
        assert await rig.frame() == tuple(Ack(seq) for seq in range(1, 6))


async def test_frames_are_delivered_whole_however_their_bytes_arrive(kind: Kind) -> None:
    async with linked(kind, rest=FrameSealer(IN).seal(encode([Ack(1)]))) as rig:
        assert rig.heard == [(Ack(1),)]
        rig.sealer.seal(b"")  # the counter of what came with the handshake
        for byte in rig.on_wire(Ack(2)) + rig.on_wire(Ack(3)):
            await rig.raw.send_all(bytes([byte]))
            await trio.testing.wait_all_tasks_blocked()
        assert rig.heard == [(Ack(1),), (Ack(2),), (Ack(3),)]


async def test_a_blocked_write_resumes_when_the_socket_has_room(kind: Kind) -> None:
    async with linked(kind) as rig:
        rig.fill()
        last = encode_message(Ack(9))
        rig.link.enqueue(last)
        rig.link.flush()
        plains: list[bytes] = []
        while not plains or not plains[-1].endswith(last):
            plains += rig.opener.receive(bytes(await rig.stream.receive_some(READ_BYTES)))
        assert all(CHUNK in plain for plain in plains)
        assert rig.link.outbox_bytes == 0
        await trio.testing.wait_all_tasks_blocked()
        assert rig.lows > 0


@pytest.mark.parametrize("enqueue", ["enqueue", "enqueue_all"])
async def test_an_outbox_that_is_full_ends_the_link_and_frees_its_memory(enqueue: str) -> None:
    async with linked(None) as rig:
        rig.link.enqueue_all([bytes(OUTBOX_BYTES_MAX // 2)] * 2)
        assert (rig.link.is_open, rig.link.has_outbox_space) == (True, False)
        getattr(rig.link, enqueue)(b"x" if enqueue == "enqueue" else [b"x"])
        assert (rig.link.close_reason, rig.link.outbox_bytes) == ("outbox-full", 0)


async def test_a_link_with_nothing_to_say_keeps_itself_alive(
    autojump_clock: object, kind: Kind
) -> None:
    async with linked(kind) as rig:
        for _ in range(20):
            assert await rig.frame() == ()
            await rig.say()
        assert rig.link.is_open


async def test_a_silent_peer_is_cut_off(autojump_clock: object, kind: Kind) -> None:
    async with linked(kind) as rig:
        await trio.sleep(60.0)
        assert rig.link.close_reason == "silent"


async def test_a_peer_is_not_blamed_for_a_standstill_of_this_node(
    autojump_clock: trio.testing.MockClock, kind: Kind
) -> None:
    async with linked(kind) as rig:
        for _ in range(20):
            autojump_clock.jump(2 * RECEIVE_TIMEOUT_S)
            await rig.say(Ack(1))  # as if it had said so all the time
        assert rig.link.is_open
        await trio.sleep(60.0)
        assert rig.link.close_reason == "silent"


async def test_a_peer_that_trickles_bytes_of_a_frame_is_cut_off(
    autojump_clock: object, kind: Kind
) -> None:
    async with linked(kind) as rig:
        for byte in rig.sealer.seal(b"x" * 1_000):
            await trio.sleep(0.7)
            if not rig.link.is_open:
                break
            await rig.stream.send_all(bytes([byte]))
        assert rig.link.close_reason == "silent"


async def test_a_peer_that_reads_nothing_is_cut_off(autojump_clock: object, kind: Kind) -> None:
    async with linked(kind) as rig:
        rig.fill()
        while rig.link.is_open:
            await rig.say(Ack(1))
            await trio.sleep(0.7)  # The link must not end at the very moment of the next write.
        assert rig.link.close_reason == "stalled"


async def test_a_peer_that_reads_now_and_then_is_not_cut_off(
    autojump_clock: object, kind: Kind
) -> None:
    async with linked(kind) as rig:
        for _ in range(20):
            rig.fill()
            await rig.say(Ack(1))
            await trio.sleep(5.0)
            while rig.link.outbox_bytes:
                await rig.stream.receive_some(READ_BYTES)
                await trio.testing.wait_all_tasks_blocked()
        assert rig.link.is_open


async def test_a_peer_that_hangs_up_ends_the_link(kind: Kind) -> None:
    async with linked(kind) as rig:
        await rig.raw.send_eof()
        await trio.testing.wait_all_tasks_blocked()
        assert rig.link.close_reason == "hung-up"


async def test_a_connection_that_breaks_ends_the_link(kind: Kind) -> None:
    async with linked(kind) as rig:
        rig.fill()  # and what nobody has read makes the close a reset
        await rig.stream.aclose()
        await trio.testing.wait_all_tasks_blocked()
        assert rig.link.close_reason in ("broken", "hung-up")


@pytest.mark.parametrize(
    "plain",
    [b"", b"\xc1", encode([Ack(1)]) + b"\x00", encode([Nack(1)])],
    ids=["nothing", "no MessagePack", "a trailing byte", "a message of datagrams"],
)
async def test_a_frame_that_is_no_batch_ends_the_link(plain: bytes) -> None:
    async with linked(None) as rig:
        await rig.stream.send_all(rig.sealer.seal(plain))
        await trio.testing.wait_all_tasks_blocked()
        assert (rig.link.close_reason, rig.heard) == ("malformed", [])


async def test_a_frame_that_is_not_authentic_ends_the_link(kind: Kind) -> None:
    """What came before it is heard, at once."""
    async with linked(kind) as rig:
        frames = [rig.sealer.seal(encode([Ack(number)])) for number in (1, 2, 3)]
        await rig.stream.send_all(b"".join(frames) + FrameSealer(b"?" * 32).seal(encode([Ack(9)])))
        await trio.testing.wait_all_tasks_blocked()
        assert rig.link.close_reason == "malformed"
        assert rig.heard == [(Ack(1), Ack(2), Ack(3))]


@pytest.mark.plants_bug
async def test_an_exception_in_a_frame_handler_closes_only_its_link() -> None:
    async with linked(None) as rig:
        await rig.say(Ack(0))
        await trio.testing.wait_all_tasks_blocked()
        assert rig.link.close_reason == "broken"


async def test_a_closed_link_neither_sends_nor_receives(kind: Kind) -> None:
    async with linked(kind) as rig:
        assert write_some(rig.raw.socket.fileno(), rig.on_wire(Ack(1)))
        rig.link.close("gone")
        rig.link.close("broken")
        rig.link.enqueue(encode_message(Ack(2)))
        rig.link.flush()
        await trio.testing.wait_all_tasks_blocked()
        assert (rig.link.close_reason, rig.link.outbox_bytes, rig.heard) == ("gone", 0, [])


async def test_messages_outside_the_peers_dialect_are_not_sent() -> None:
    async with linked(None, dialect=Dialect(2)) as rig:
        rig.link.send(Lease(1), Ping(1, NodeName("b")), Lease(2))
        rig.link.flush()
        assert await rig.frame() == (Ping(1, NodeName("b")),)


async def test_an_unknown_message_type_is_skipped_and_counted() -> None:
    async with linked(None) as rig:
        await rig.stream.send_all(rig.sealer.seal(bytes.fromhex("92" + "93ccfa01a178" + "920302")))
        await trio.testing.wait_all_tasks_blocked()
        assert (rig.link.is_open, rig.heard, rig.unknown) == (True, [(Ack(2),)], [250])


async def test_a_frame_has_no_more_messages_than_a_peer_takes(kind: Kind) -> None:
    async with linked(kind) as rig:
        for _ in range(MESSAGES_PER_FRAME_MAX + 1):
            rig.link.enqueue(encode_message(Ack(1)))
        rig.link.flush()
        assert len(await rig.frame()) == MESSAGES_PER_FRAME_MAX


async def test_a_keepalive_that_finds_the_socket_full_is_sent_later(autojump_clock: object) -> None:
    async with linked(None) as rig:
        unread = 0
        while written := write_some(rig.ours.socket.fileno(), CHUNK):
            unread += written
        await trio.sleep(KEEPALIVE_S + 1)
        while unread:
            unread -= len(await rig.stream.receive_some(unread))
        with trio.fail_after(1):
            assert await rig.frame() == ()


async def test_frames_that_span_records_and_reads_all_arrive(kind: Kind) -> None:
    many = [Ping(seq, NodeName("n" * 60)) for seq in range(500)]
    async with linked(kind) as rig:
        await rig.raw.send_all(b"".join(rig.on_wire(*many) for _ in range(9)))
        await trio.testing.wait_all_tasks_blocked()
        assert [message for frame in rig.heard for message in frame] == many * 9


@pytest.mark.parametrize("reason", ["hung-up", "broken"])
async def test_frames_before_a_close_notify_or_a_forged_record_are_handled(
    tls: MutualTls, reason: str
) -> None:
    async with linked(tls) as rig:
        frame, end = rig.on_wire(Ack(7)), b"\x17\x03\x03\x00\x20" + b"x" * 32
        if reason == "hung-up":
            with suppress(ssl.SSLWantReadError):
                rig.stream._tls.unwrap()
            end = rig.stream._outgoing.read()
        await rig.raw.send_all(frame + end)
        await trio.testing.wait_all_tasks_blocked()
        assert (rig.link.close_reason, rig.heard) == (reason, [(Ack(7),)])


@pytest.mark.skipif(bool(openssl.why_unavailable()), reason="Python's OpenSSL cannot be called")
async def test_a_link_continues_after_its_peer_has_asked_for_new_tls_keys(tls: MutualTls) -> None:
    library = openssl.find()
    update = library.function("SSL_key_update", ctypes.c_int, ctypes.c_void_p, ctypes.c_int)
    async with linked(tls) as rig:
        for _ in range(3):
            assert update(library.connection_of(rig.stream._tls._sslobj), 1) == 1
            await rig.stream.do_handshake()  # This sends the request without a frame.
            await trio.testing.wait_all_tasks_blocked()
            await rig.say(Ack(7))
            while not (answer := await rig.frame()):
                assert rig.link.is_open
            assert answer == (Ack(8),)


async def test_a_batch_overtakes_nothing_and_is_cut_into_frames_if_too_large(kind: Kind) -> None:
    sent = [bytes([number]) * len(CHUNK) for number in range(100)]
    async with linked(kind) as rig:
        rig.link.enqueue(sent[0])
        rig.link.send_encoded(sent[1:2])
        rig.link.send_encoded(sent[2:99])
        rig.link.send_encoded(sent[99:])
        got = b""
        with trio.fail_after(60):
            while len(got) < len(sent) * len(CHUNK):
                for plain in rig.opener.receive(bytes(await rig.stream.receive_some(READ_BYTES))):
                    got += plain[len(plain) % len(CHUNK) :]  # without the header of the array
        assert got == b"".join(sent)


@pytest.mark.plants_bug
async def test_a_message_beyond_the_limits_is_left_out_and_the_link_stays() -> None:
    async with linked(None) as rig:
        rig.link.send(Ack(1), LeaseEnd(ValueKey(bytes(500))), Ack(2))
        rig.link.flush()
        assert await rig.frame() == (Ack(1), Ack(2))
        assert rig.link.is_open
    assert [bug.error for bug in bugs.all()] == ["UnsendableError"]


@pytest.mark.plants_bug
async def test_a_link_does_not_go_on_without_a_message_of_pins() -> None:
    async with linked(None) as rig:
        rig.link.send(Delta(BootId(1), -1, 0, ()))
        assert rig.link.close_reason == "broken"
