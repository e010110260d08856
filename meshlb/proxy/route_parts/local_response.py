"""Describes a response that this node generates itself, before the route's filters edit it."""

from meshlb.records import dataclass

Page = tuple[bytes, bytes]
"""The media type and the content of a response body."""


@dataclass(frozen=True, slots=True)
class LocalResponse:
    """A response that an action or a filter gives in place of a backend, like Envoy's local reply.

    Attributes:
        location: the URL to which the client is redirected.
        page: the body; None: the default page for the status.
        keep_alive: further requests may follow on the client's connection.
        limit: the kind of limit that refuses the request, as metrics name it; empty: none does.
        reason: the explanation of that refusal for the log.
        sent_status: the status that the client gets, if it is not `status`. Logs, metrics and
            error pages still use `status`.
    """

    status: int
    location: bytes = b""
    page: Page | None = None
    retry_after_s: int | None = None
    keep_alive: bool = True
    limit: str = ""
    reason: str = ""
    sent_status: int | None = None
