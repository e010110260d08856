"""Logs each use of an invitation, without letting unauthenticated requests flood the log.

Anybody may request the encrypted files, and `meshlb join` up to 0.4.0 sends no proof of its token.
Such requests are an event of another kind, so that they neither hide nor displace proven ones.
"""

import math
from typing import Final

import structlog
import trio

from meshlb.admin.callers import caller
from meshlb.logs.throttle import LogThrottle

UNPROVEN_EVERY_S: Final = 60.0

log = structlog.get_logger(__name__)


class InvitationLog:
    """The log of the requests for one member's files."""

    def __init__(self) -> None:
        self._proofs = LogThrottle(math.inf)  # An eavesdropper can repeat a proof.
        self._unproven = LogThrottle(UNPROVEN_EVERY_S)

    def sent(self, until: int, proof: str | None) -> None:
        """Log the current request; `proof` is None unless it has a valid one."""
        now = trio.current_time()
        if proof is not None and self._proofs.due(now, proof):
            log.info(
                "sent this member's files, encrypted for an invitation", to=caller(), until=until
            )
        elif count := self._unproven.due(now):
            log.info(
                "sent encrypted files without proof of an invitation; logged at most once a minute",
                to=caller(),
                until=until,
                count=count,
            )
