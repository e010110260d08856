"""Waits for the cluster on behalf of an exchange that the C fast path is serving.

A claim asks the cluster to agree on a session's pin. A request with a new session key waits for
that, and so does a response that begins a session. If Python takes the exchange (the request and
its response) over in the meantime, it waits for the same claim.
"""

from collections.abc import Callable

from meshlb.core.protocols.http.response import ResponseHead
from meshlb.net.reactor import Reactor
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.upstream.claimant import Claimant

ClaimResult = KnownSession | bytes | None
"""What the C code needs to go on: the session for a waiting request, or the bytes to send for a
waiting response. None means that Python has to take the exchange over.
"""

ResumeInC = Callable[[int, "AwaitedClaim", ClaimResult], None]
"""A callback that resumes an exchange in C, given the client's descriptor, claim and result."""


class AwaitedClaim:
    """One exchange's wait for a claim. As a `Claimant`, it is told the end by `on_claimed`.

    Attributes:
        began_at: when the wait began, on the reactor's clock.
        response: a function that returns the head and the start of the body of the response that
            waits. It is None if a request waits.
        successor: the Python object to notify in place of the C code, once it has taken the
            exchange over.
    """

    __slots__ = (
        "_fd",
        "_get_result",
        "_reactor",
        "_resume_in_c",
        "began_at",
        "response",
        "successor",
    )

    def __init__(
        self,
        reactor: Reactor,
        fd: int,
        resume_in_c: ResumeInC,
        get_result: Callable[[], ClaimResult],
    ) -> None:
        """Prepare to resume the exchange of the client at `fd`, once the cluster has agreed.

        Args:
            resume_in_c: resumes the exchange in C.
            get_result: computes the value that `resume_in_c` gets.
        """
        self._reactor = reactor
        self._fd = fd
        self._resume_in_c = resume_in_c
        self._get_result = get_result
        self.began_at = reactor.now
        self.response: Callable[[], tuple[ResponseHead, bytes]] | None = None
        self.successor: Claimant | None = None

    def on_claimed(self) -> None:
        """Continue after the current batch of events, as the C code may be using its buffers."""
        self._reactor.call_after_batch(self._continue)

    def _continue(self) -> None:
        if self.successor is None:
            self._resume_in_c(self._fd, self, self._get_result())
        if self.successor is not None:  # The C code may have just left the exchange to Python.
            self.successor.on_claimed()

    def abort(self) -> None:
        """End the exchange after an internal error."""
        # None has the C code hand the exchange to Python, which sets `successor`.
        if self.successor is None:
            self._resume_in_c(self._fd, self, None)
        if self.successor is not None:
            self.successor.abort()
