"""Backends that answer probes, and leave every request to the story that they belong to."""

import asyncio
from contextlib import suppress
from typing import Literal

from tests.peers.twins.http1 import (
    Body,
    Fields,
    Head,
    Streams,
    body_pieces,
    framed,
    read_head,
    tunnel_pieces,
    written_head,
)

PROBE_PATH = "/health"

Condition = Literal["well", "failing", "hung"]


class Arrival:
    """A request or a TCP connection at a backend."""

    def __init__(self, backend: str, head: Head, body: Body, streams: Streams) -> None:
        self.backend, self.head, self.body = backend, head, body
        self.reader, self.writer = streams
        self.answered = asyncio.Event()
        self._is_chunked = False

    def send_head(self, status: str, fields: Fields) -> None:
        self._is_chunked = ("transfer-encoding", "chunked") in fields
        self.writer.write(written_head(f"HTTP/1.1 {status}", fields))

    def send(self, piece: bytes, *, is_last: bool = False) -> None:
        self.writer.write(framed(piece, is_chunked=self._is_chunked, is_last=is_last))
        if is_last:
            self.answered.set()


class Origin:
    """One backend; `condition` says how it answers probes."""

    def __init__(self, name: str, arrivals: asyncio.Queue[Arrival], *, is_http: bool) -> None:
        self.name = name
        self.condition: Condition = "well"
        self._arrivals, self._is_http = arrivals, is_http
        self._connections: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}
        self._server: asyncio.Server | None = None

    async def start(self, host: str, port: int) -> None:
        self._server = await asyncio.start_server(self._accept, host, port)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for writer, task in self._connections.items():
            writer.transport.abort()
            task.cancel()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections[writer] = asyncio.create_task(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(EOFError, OSError):
            while True:
                head = await read_head(reader)
                if head.start.split()[1] == PROBE_PATH:
                    self._answer_probe(writer)
                    continue
                is_tunnel = not self._is_http or bool(head.get("upgrade"))
                pieces = tunnel_pieces(reader) if is_tunnel else body_pieces(reader, head)
                arrival = Arrival(self.name, head, Body(pieces), (reader, writer))
                self._arrivals.put_nowait(arrival)
                await arrival.answered.wait()
        writer.close()

    def _answer_probe(self, writer: asyncio.StreamWriter) -> None:
        if self.condition != "hung":
            status = "200 OK" if self.condition == "well" else "500 Failing"
            writer.write(written_head(f"HTTP/1.1 {status}", [("content-length", "0")]))
