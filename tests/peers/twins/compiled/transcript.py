"""What the client and the backends of a case get, without what differs between any two nodes."""

import hashlib
import re
import zlib
from compression import zstd
from contextlib import suppress

from tests.peers.twins.compiled.channels import Message

SEALED = r"[\w-]{79}"
"""Matches the value of a node's cookie for a backend whose name has two letters."""

SHOWN_BYTES_MAX = 400
"""Of a longer body only the size and the hash are kept."""

_RANDOM = re.compile(rf"(?<![\w-])(?:{SEALED}|[0-9a-f]{{32}})(?![\w-])", re.ASCII)
_TIMES = re.compile(
    r"\w{3}, \d\d \w{3} \d{4} [\d:]{8} GMT|\d\d/\w{3}/\d{4}:[\d:]{8} \+0000"
    r'|\d{4}-\d\d-\d\dT[\d:]{8}\.\d{3}\+00:00|(?<=ms": )\d+|(?<=(?i:retry-after): )\d{3,}'
)
_TRACE_IDS = re.compile(r"(?<=-)(?!(?:1a|2b|00){8})(?:[0-9a-f]{16}){1,2}(?=-[0-9a-f]{2})")
"""Matches the ids in a `traceparent` that a node has drawn, and not those of the traffic."""


class Transcript:
    """`steps` has the texts of each step that has begun."""

    def __init__(self, network: str) -> None:
        self.steps: list[list[str]] = []
        self._network = network
        self._numbers: dict[str, str] = {}

    def add(self, text: str, message: Message | None = None) -> None:
        self.steps[-1].append(self.comparable(f"{text} {_shown(message)}" if message else text))

    def comparable(self, text: str) -> str:
        """Leave out times and the twin's network, and number what is random as it first appears.

        So a request id must be the same at the backend, in the response and in the log.
        """
        numbers, text = self._numbers, _TRACE_IDS.sub("<id>", text)
        text = _RANDOM.sub(lambda found: numbers.setdefault(found[0], f"<{len(numbers)}>"), text)
        return _TIMES.sub("<time>", text.replace(f"{self._network}.", "127.x.y."))


def _shown(message: Message) -> str:
    heads = "".join(head.text for head in (*message.interim, message.head))
    body = message.body
    with suppress(zlib.error, zstd.ZstdError):
        match message.head.get("content-encoding"):
            case "gzip":
                body = zlib.decompressobj(wbits=31).decompress(body)
            case "zstd":
                body = zstd.ZstdDecompressor().decompress(body)
    text = body.decode("latin-1")
    if len(body) > SHOWN_BYTES_MAX:
        text = f"{len(body)} bytes with the hash {hashlib.sha1(body).hexdigest()}"
    return "\r\n".join(filter(None, [heads + text, *message.trailers, message.failure]))
