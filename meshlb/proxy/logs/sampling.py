"""Samples a few of a listener's latest requests, for the detection of outages.

A count of 404s cannot tell a page that has disappeared from one that never existed. With samples,
`core.monitoring.served_before` can check whether the same page was served earlier. A sample holds
checksums in place of the path and the client's address.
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

SAMPLES_PER_S_MAX: Final = 16
"""The most samples of a listener in a second, so that their cost does not grow with the traffic."""

KEPT_MAX: Final = 3 * SAMPLES_PER_S_MAX
KEPT_S: Final = 10.0
"""How many samples stay in the counters, and for how long; they are read every two seconds."""

UPLOAD_BYTES_MIN: Final = 16_384
"""From this body size on, the response time is ignored: it may reflect the client's slow link."""

Candidate = tuple[str, Reason | None, int, float, int, bytes, bytes]
"""A request that may be sampled. Its parts are:

- the name of the route;
- the outcome, or None if the status implies it;
- the status;
- the seconds until the response;
- the size of the request's body;
- the request's head, or b"" if the client has sent no request;
- the client's address.
"""

_HOST: Final = re.compile(rb"\nhost:[ \t]*([^\r]*)", re.IGNORECASE)
_USER_AGENT: Final = re.compile(rb"\nuser-agent:([^\r]{0,300})", re.IGNORECASE)
_CRAWLER: Final = re.compile(rb"bot[/;-]|crawler|spider", re.IGNORECASE)
_WANTS_IMAGE: Final = re.compile(rb"\naccept:[ \t]*image/", re.IGNORECASE)
_QUERY_VALUES: Final = re.compile(rb"=[^&]*")
_IDS: Final = re.compile(rb"[/?][^/?\d]*\d[^/?]*")
"""Matches the parts of a path or query that have a digit, which are mostly ids."""


class Sampler:
    """Turns candidates into the `ListenerCounters.samples` of one listener."""

    def __init__(self) -> None:
        self._second_began_at = 0.0
        self._quota = 0
        """How many more samples may be taken in the current second."""

    def sample(self, pending: Iterable[tuple[str, list[Candidate]]], samples: Counter[str]) -> None:
        """Add some candidates to `samples`, and empty their lists.

        `pending` yields each list of candidates with its "pool/backend". If this second's quota is
        used up, the lists stay as they are.
        """
        now = time.monotonic()
        candidate_lists = list(pending)
        if now - self._second_began_at > KEPT_S:  # All samples are too old.
            samples.clear()
        if candidate_lists and now - self._second_began_at >= 1:
            self._second_began_at = now
            self._quota = SAMPLES_PER_S_MAX
        if not (candidate_lists and self._quota):
            return

        # Take one candidate from each list in turn, round by round. Short lists come first, so that
        # quiet pools are sampled too; ties are broken at random.
        candidate_lists.sort(key=lambda named_list: len(named_list[1]) + random.random())
        rounds = zip_longest(
            *(
                [(name, item) for item in candidates]
                for name, candidates in candidate_lists[: self._quota]
            )
        )
        # `zip_longest` pads the shorter lists with None.
        interleaved = (item for one_round in rounds for item in one_round if item)
        for name, candidate in islice(interleaved, self._quota):
            self._quota -= 1
            # The key holds the whole sample, so the count is always 1.
            samples[_sample_of(name, candidate).pack()] = 1

        for _, candidates in candidate_lists:
            candidates.clear()
        for key in list(samples)[:-KEPT_MAX]:  # Drop the oldest samples.
            del samples[key]


def _sample_of(name: str, candidate: Candidate) -> ClientSample:
    """Return the sample of a request to `name`, which is "pool/backend".

    For `GET /users/7?tab=a`, the checksum `page` covers the host and `GET /users/7?tab`. `family`
    covers the same with `/*` in place of ids such as `/7`, and `query` covers `tab=a`.
    """
    route, reason, status, took_s, body_bytes, head, client = candidate
    page = family = query = 0
    if head:
        host = crc32(found[1].lower()) if (found := _HOST.search(head)) else 0
        request_line = head.partition(b" HTTP/")[0]
        without_values = _QUERY_VALUES.sub(b"", request_line)
        query = crc32(request_line.partition(b"?")[2])
        page = crc32(without_values, host)
        family = crc32(_IDS.sub(b"/*", without_values) + b" ", host)
    pool, _, backend = name.partition("/")
    agent = _USER_AGENT.search(head)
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
