"""Waits for the cluster on behalf of an exchange that the C code carries.

A request with a new session key waits for its pin, and so does a response that begins a session.
If Python takes the exchange over in the meantime, the same claim goes on there.
"""

from collections.abc import Callable

from meshlb.core.protocols.http.response import ResponseHead
from meshlb.net.reactor import Reactor
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.upstream.claimant import Claimant

ClaimResult = KnownSession | bytes | None
"""The session of a request, or the bytes of a response; None: Python has to continue."""

AfterClaim = Callable[[int, "AwaitedClaim", ClaimResult], None]
"""A callback that resumes an exchange in C, given the client's descriptor, claim and result."""


class AwaitedClaim:
    """The wait of one exchange; implements `Claimant`.

    Attributes:
        response: returns the head and the start of the body that wait; None: the request waits.
        successor: continues in place of the C code, once Python has taken the exchange over.
    """

    __slots__ = ("_after", "_fd", "_reactor", "_result", "began_at", "response", "successor")

    def __init__(
        self, reactor: Reactor, fd: int, after: AfterClaim, result: Callable[[], ClaimResult]
    ) -> None:
        """Call `after` with the `result` for the client at `fd`, once the cluster has agreed."""
        self._reactor = reactor
        self._fd = fd
        self._after = after
        self._result = result
        self.began_at = reactor.now
        self.response: Callable[[], tuple[ResponseHead, bytes]] | None = None
        self.successor: Claimant | None = None

    def claimed(self) -> None:
        """Continue after this batch, because the C code may be using its buffers now."""
        self._reactor.call_after_batch(self._continue)

    def _continue(self) -> None:
        if self.successor is None:
            self._after(self._fd, self, self._result())
        if self.successor is not None:  # The C code may have just left the exchange to Python.
            self.successor.claimed()

    def abort(self) -> None:
        """End the exchange after an internal error."""
        if self.successor is None:
            self._after(self._fd, self, None)
        if self.successor is not None:
            self.successor.abort()
