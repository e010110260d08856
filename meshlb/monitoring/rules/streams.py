"""The monitoring rule for Redis streams that grow towards their limit, as untrimmed ones do."""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
lazy from meshlb.redis.keys.stream_sizes import StreamUsage

LARGE_STREAM: Final = FindingType(
    "limits_near",
    WARNING,
    "The Redis stream {key} in database {database} is large",
    detail="its {size_bytes:,} bytes are {share:.0%} of its limit, at which XADD is refused; trim"
    " it with XTRIM, and have the application add with MAXLEN",
    grade=1,
)
FULL_STREAM: Final = LARGE_STREAM.stage(
    WARNING,
    "The Redis stream {key} in database {database} is full",
    detail="it has {size_bytes:,} bytes, and an XADD that would make it longer is refused; trim it"
    " with XTRIM, and have the application add with MAXLEN",
    grade=2,
)


def stream_findings(usages: Iterable[StreamUsage]) -> Iterator[Finding]:
    """Yield a finding for each of these large streams."""
    for usage in usages:
        finding_type = FULL_STREAM if usage.share >= 1 else LARGE_STREAM
        yield finding_type(
            key=repr(usage.key).removeprefix("b"),  # A key may have any bytes.
            database=usage.database,
            size_bytes=usage.size_bytes,
            share=usage.share,
        )
