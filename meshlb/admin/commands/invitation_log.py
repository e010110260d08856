"""Logs each use of an invitation, without letting unauthenticated requests flood the log.

`meshlb join` fetches a member's encrypted files, and proves that it has an invitation token. But
anybody may request these files. Requests without a proof get their own, throttled log message, so
that they neither hide nor displace the others.
"""

import math
from typing import Final

import structlog
import trio

from meshlb.admin.callers import caller
from meshlb.logs.throttle import LogThrottle

UNPROVEN_LOG_INTERVAL_S: Final = 60.0

log = structlog.get_logger(__name__)


class InvitationLog:
    """The log of the requests for one member's files."""

    def __init__(self) -> None:
        # An eavesdropper can replay a proof, so a repeated one is logged as a request without one.
        self._proof_throttle = LogThrottle(math.inf)
        self._unproven_throttle = LogThrottle(UNPROVEN_LOG_INTERVAL_S)

    def log_request(self, until: int, proof: str | None) -> None:
        """Log that the current request has got the files.

        `until` is the token's expiry in seconds since 1970. `proof` is None unless the request has
        a valid one.
        """
        now = trio.current_time()
        if proof is not None and self._proof_throttle.due(now, proof):
            log.info(
                "sent this member's files, encrypted for an invitation", to=caller(), until=until
            )
        # `due` returns how many requests have not been logged yet, or 0 if it is too early.
        elif count := self._unproven_throttle.due(now):
            log.info(
                "sent encrypted files without proof of an invitation; logged at most once a minute",
                to=caller(),
                until=until,
                count=count,
            )
