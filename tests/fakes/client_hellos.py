"""ClientHello messages, from OpenSSL or built by hand."""

import ssl
import struct

import pytest

from tests.fakes.certificates import unverified


def hello_of(name: str | None, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> bytes:
    """Return the real ClientHello that OpenSSL sends to a server of that name."""
    context = unverified()
    context.maximum_version = version
    outgoing = ssl.MemoryBIO()
    client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


def record(content: bytes) -> bytes:
    return struct.pack("!BHH", 22, 0x0301, len(content)) + content


def vector(size: int, content: bytes) -> bytes:
    return len(content).to_bytes(size, "big") + content


def hello(*, extensions: bytes | None = b"", tail: bytes = b"") -> bytes:
    """Return a minimal ClientHello record, built by hand so that a test can malform it."""
    body = b"\x03\x03" + bytes(32) + vector(1, b"") + vector(2, b"\x13\x01") + vector(1, b"\0")
    if extensions is not None:
        body += vector(2, extensions)
    return record(b"\x01" + vector(3, body + tail))
