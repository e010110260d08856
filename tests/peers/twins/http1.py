"""HTTP/1.1 messages that are written and read piece by piece, by clients and backends alike."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

Fields = Sequence[tuple[str, str]]
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

READ_BYTES = 65_536


@dataclass(frozen=True)
class Head:
    """The start line (for a response only its status) and the fields, with names in lower case."""

    start: str
    fields: Fields
    text: str = ""
    """All of it as it was sent, with a character for each byte."""

    def get(self, name: str) -> str:
        return ", ".join(value for each, value in self.fields if each == name)


class Body:
    """A body without its framing, or the bytes of a tunnel."""

    def __init__(self, pieces: AsyncIterator[bytes]) -> None:
        self.pieces = pieces
        self._unread = b""

    async def take(self, size_bytes: int) -> bytes:
        """Return that many bytes, or fewer if the body ends."""
        while len(self._unread) < size_bytes and (piece := await anext(self.pieces, b"")):
            self._unread += piece
        taken, self._unread = self._unread[:size_bytes], self._unread[size_bytes:]
        return taken

    async def rest(self) -> bytes:
        return await self.take(1 << 40)


def written_head(start: str, fields: Fields) -> bytes:
    lines = [start, *(f"{name}: {value}" for name, value in fields), "", ""]
    return "\r\n".join(lines).encode("latin-1")


def framed(piece: bytes, *, is_chunked: bool, is_last: bool) -> bytes:
    if not is_chunked:
        return piece
    chunk = b"%x\r\n%s\r\n" % (len(piece), piece) if piece else b""
    return chunk + b"0\r\n\r\n" * is_last


async def read_head(reader: asyncio.StreamReader) -> Head:
    text = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    start, *lines = text.split("\r\n")[:-2]
    pairs = (line.split(":", 1) for line in lines)
    fields = [(name.lower(), value.strip()) for name, value in pairs]
    return Head(start.split()[1] if start.startswith("HTTP/") else start, fields, text)


async def body_pieces(
    reader: asyncio.StreamReader, head: Head, trailers: list[str] | None = None
) -> AsyncIterator[bytes]:
    """Yield the pieces of a body, and add the lines that follow its last chunk to `trailers`."""
    if head.get("transfer-encoding") == "chunked":
        while left := int(await reader.readuntil(b"\r\n"), 16):
            yield (await reader.readexactly(left + 2))[:-2]
        while line := (await reader.readuntil(b"\r\n"))[:-2]:
            if trailers is not None:
                trailers.append(line.decode("latin-1"))
        return
    left = int(head.get("content-length") or 0)
    while left:
        piece = await reader.read(min(left, READ_BYTES))
        if not piece:
            raise EOFError
        left -= len(piece)
        yield piece


async def tunnel_pieces(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    while piece := await reader.read(READ_BYTES):
        yield piece
