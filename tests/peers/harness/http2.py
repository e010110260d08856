"""A client that says in HTTP/2 whatever it is given, also what no client may, and notes the answer.

What it hears is a list of words: `SETTINGS ACK`, `HEADERS 200`, `DATA 8`, `END` of a stream,
`RST_STREAM CANCEL`, `GOAWAY PROTOCOL_ERROR`, `CLOSED`; and for the PING `question`, `question ACK`.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from h2.errors import ErrorCodes
from hpack import Decoder, Encoder
from hyperframe import frame as frames
from hyperframe.exceptions import HyperframeError

from tests.peers.harness.http import Door

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
PATIENCE_S = 60.0
HEAD_BYTES = 9

Fields = Sequence[tuple[str, str]]
Step = bytes | str
"""What is sent; or what has to be heard before the next step."""


# What is sent ------------------------------------------------------------------------------


def raw(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """A frame that no library would make."""
    head = len(payload).to_bytes(3), bytes((kind, flags)), stream.to_bytes(4)
    return b"".join((*head, payload))


def packed(fields: Fields, *, table_sizes: Sequence[int] = ()) -> bytes:
    """The block that says `fields`, behind changes of the dynamic table's size."""
    encoder = Encoder()
    for size in table_sizes:
        encoder.header_table_size = size
    return encoder.encode(fields)


def headers(block: bytes, stream: int = 1, *, flags: str = "END_STREAM END_HEADERS") -> bytes:
    return frames.HeadersFrame(stream, block, flags=flags.split()).serialize()


def continuation(block: bytes, *, last: bool = True) -> bytes:
    flags = ["END_HEADERS"] if last else []
    return frames.ContinuationFrame(1, block, flags=flags).serialize()


def data(content: bytes = b"test", *, last: bool = True) -> bytes:
    return frames.DataFrame(1, content, flags=["END_STREAM"] if last else []).serialize()


def priority(stream: int = 1, *, on: int = 0, weight: int = 255, exclusive: bool = False) -> bytes:
    frame = frames.PriorityFrame(stream, depends_on=on, stream_weight=weight, exclusive=exclusive)
    return frame.serialize()


def reset(stream: int = 1, code: int = ErrorCodes.CANCEL) -> bytes:
    return frames.RstStreamFrame(stream, error_code=code).serialize()


def settings(*pairs: tuple[int, int]) -> bytes:
    """A frame in which a setting may occur twice."""
    payload = b"".join(name.to_bytes(2) + value.to_bytes(4) for name, value in pairs)
    return raw(frames.SettingsFrame.type, 0, 0, payload)


def ping(content: bytes = b"question", *, ack: bool = False) -> bytes:
    return frames.PingFrame(0, content, flags=["ACK"] if ack else []).serialize()


def goaway(code: int = ErrorCodes.NO_ERROR) -> bytes:
    return frames.GoAwayFrame(0, error_code=code, additional_data=b"bye").serialize()


def window(by: int, stream: int = 0) -> bytes:
    return raw(frames.WindowUpdateFrame.type, 0, stream, by.to_bytes(4))


# What is heard -----------------------------------------------------------------------------


class Peer:
    """One connection.

    Attributes:
        heard: the words of all that has come.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.heard: list[str] = []
        self._decoder = Decoder()
        self._reader = reader
        self._writer = writer
        self._waited = 0

    @classmethod
    async def ask(cls, door: Door, steps: Sequence[Step]) -> list[str]:
        """Take the steps, and return what was heard until the last one was done."""
        reader, writer = await asyncio.open_connection(*door)
        peer = cls(reader, writer)
        try:
            async with asyncio.timeout(PATIENCE_S):
                for step in steps:
                    if isinstance(step, bytes):
                        writer.write(step)
                    else:
                        await peer._until(step)
        except TimeoutError:
            peer.heard.append("SILENCE")
        finally:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()
        return peer.heard

    async def _until(self, words: str) -> None:
        """Hear what comes until one of `words`, which `|` separates, or the end."""
        wanted = tuple(words.split("|"))
        while True:
            for word in self.heard[self._waited :]:
                self._waited += 1
                if word.startswith(wanted):
                    return
            if self.heard[-1:] == ["CLOSED"]:
                return
            try:
                head = await self._reader.readexactly(HEAD_BYTES)
                frame, size = frames.Frame.parse_frame_header(memoryview(head))
                frame.parse_body(memoryview(await self._reader.readexactly(size)))
            except EOFError, OSError:
                self.heard.append("CLOSED")
            except HyperframeError as error:
                self.heard.append(f"NONSENSE {error}")
            else:
                self._note(frame)

    def _note(self, frame: frames.Frame) -> None:
        word = type(frame).__name__.removesuffix("Frame").upper()
        if isinstance(frame, frames.HeadersFrame):
            fields = dict(self._decoder.decode(frame.data))
            self.heard.append(f"HEADERS {fields.get(':status')}")
        elif isinstance(frame, frames.DataFrame):
            if frame.data:
                self.heard.append(f"DATA {len(frame.data)}")
        elif isinstance(frame, frames.RstStreamFrame):
            self.heard.append(f"RST_STREAM {ErrorCodes(frame.error_code).name}")
        elif isinstance(frame, frames.GoAwayFrame):
            self.heard.append(f"GOAWAY {ErrorCodes(frame.error_code).name}")
        elif isinstance(frame, frames.PingFrame):
            self.heard.append(f"{frame.opaque_data.decode()} ACK")
        else:
            self.heard.append(f"{word} ACK" if "ACK" in frame.flags else word)
        if "END_STREAM" in frame.flags:
            self.heard.append("END")
