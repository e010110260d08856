"""Samples a few of a listener's latest requests, for the detection of outages.

A count of 404s cannot tell a page that has disappeared from one that never existed. With samples,
`served_before` can. A sample holds checksums in place of the path and the client's address.
"""

import random
import re
import time
from collections import Counter
from collections.abc import Iterable
from itertools import islice, zip_longest
from typing import Final
from zlib import crc32

from meshlb.outcomes import REDIRECTS, ClientSample, Reason
from meshlb.proxy.logs import reasons

PER_S_MAX: Final = 16
"""The most samples of a listener in a second, so that their cost does not grow with the traffic."""

KEPT_MAX: Final = 3 * PER_S_MAX
KEPT_S: Final = 10.0
"""How many samples stay in the counters, and for how long; they are read every two seconds."""

UPLOAD_BYTES_MIN: Final = 16_384
"""From this body size on, the response time is ignored: it may reflect the client's slow link."""

Candidate = tuple[str, Reason | None, int, float, int, bytes, bytes]
"""A request that may be sampled: (route, outcome or None if the status implies it, status, seconds
to the response, request body size, head or b"" if there was no request, client address).
"""

_HOST: Final = re.compile(rb"\nhost:[ \t]*([^\r]*)", re.IGNORECASE)
_AGENT: Final = re.compile(rb"\nuser-agent:([^\r]{0,300})", re.IGNORECASE)
_CRAWLER: Final = re.compile(rb"bot[/;-]|crawler|spider", re.IGNORECASE)
_WANTS_IMAGE: Final = re.compile(rb"\naccept:[ \t]*image/", re.IGNORECASE)
_QUERY_VALUES: Final = re.compile(rb"=[^&]*")
_IDS: Final = re.compile(rb"[/?][^/?\d]*\d[^/?]*")


class Sampler:
    """Turns candidates into the `ListenerCounters.samples` of one listener."""

    def __init__(self) -> None:
        self._second_began_at = 0.0
        self._room = 0

    def take(self, waiting: Iterable[tuple[str, list[Candidate]]], samples: Counter[str]) -> None:
        """Sample and empty the lists of each "pool/backend", unless this second's quota is used."""
        now = time.monotonic()
        lists = list(waiting)
        if now - self._second_began_at > KEPT_S:
            samples.clear()
        if lists and now - self._second_began_at >= 1:
            self._second_began_at = now
            self._room = PER_S_MAX
        if not (lists and self._room):
            return
        lists.sort(key=lambda each: len(each[1]) + random.random())  # Quiet pools come first.
        turns = zip_longest(*([(name, it) for it in some] for name, some in lists[: self._room]))
        for name, candidate in islice((it for turn in turns for it in turn if it), self._room):
            self._room -= 1
            samples[_sample_of(name, candidate).pack()] = 1
        for _, some in lists:
            some.clear()
        for key in list(samples)[:-KEPT_MAX]:
            del samples[key]


def _sample_of(name: str, candidate: Candidate) -> ClientSample:
    route, reason, status, took_s, body_bytes, head, client = candidate
    page = family = query = 0
    if head:
        host = crc32(found[1].lower()) if (found := _HOST.search(head)) else 0
        line = head.partition(b" HTTP/")[0]
        asked = _QUERY_VALUES.sub(b"", line)
        query = crc32(line.partition(b"?")[2])
        page = crc32(asked, host)
        family = crc32(_IDS.sub(b"/*", asked) + b" ", host)
    pool, _, backend = name.partition("/")
    agent = _AGENT.search(head)
    return ClientSample(
        serial=random.getrandbits(32),
        address=crc32(client),
        page=page,
        family=family,
        query=query,
        took_ms=round(1000 * took_s) if body_bytes < UPLOAD_BYTES_MIN else 0,
        redirects=int(status in REDIRECTS),
        is_crawler=int(bool(agent and _CRAWLER.search(agent[1]))),
        wants_image=int(bool(_WANTS_IMAGE.search(head))),
        outcome=(reason or reasons.of_status(status)).label,
        pool=pool,
        backend=backend,
        route=route,
    )
