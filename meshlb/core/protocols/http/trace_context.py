"""Reads and writes the field `traceparent` of W3C Trace Context.

`native/plan/traces.c` does the same in C.
"""

import re
from typing import Final, NamedTuple

from meshlb.core.protocols.http.fields import without_fields

TRACE_FIELDS: Final = (b"traceparent", b"tracestate")
PARENT_FIELD: Final = TRACE_FIELDS[:1]

SAMPLED: Final = 1
RANDOM_ID: Final = 2
"""The flag that says that the trace id is random. It is passed on with that id, whereas other flags
are not copied.
"""

_match_traceparent = re.compile(
    rb"(?:00(?=.{53}\Z)|(?!00|ff)[0-9a-f]{2})"  # Later versions may add parts.
    rb"-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(?:-[^,]*)?"
).fullmatch


class TraceParent(NamedTuple):
    """The value of a `traceparent`; the ids are in hexadecimal digits."""

    trace_id: bytes
    span_id: bytes
    flags: int

    @classmethod
    def parse(cls, value: bytes | None) -> TraceParent | None:
        """Parse the value of `traceparent`.

        Return None if the field is missing, malformed or repeated; the caller begins a new trace.
        """
        match = _match_traceparent(value) if value else None
        return None if match is None else cls(match[1], match[2], int(match[3], 16))

    @property
    def is_sampled(self) -> bool:
        """Whether the request gets a span, that is, a record in the trace."""
        return bool(self.flags & SAMPLED)


def with_parent(head: bytes, parent: TraceParent, *, is_continued: bool) -> bytes:
    """Return a request's `head` with `parent` in place of the client's `traceparent`.

    `is_continued` says whether `parent` continues the client's trace. If it does not, `tracestate`
    is dropped.
    """
    request_line, _, fields = head[:-2].partition(b"\r\n")
    if b"trace" in fields.lower():
        fields = without_fields(fields, PARENT_FIELD if is_continued else TRACE_FIELDS)
    return b"%b\r\n%btraceparent: 00-%b-%b-%02x\r\n\r\n" % (request_line, fields, *parent)
