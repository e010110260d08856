"""Which requests for a member's files are logged."""

import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from meshlb.admin.commands.invitation_log import UNPROVEN_LOG_INTERVAL_S, InvitationLog


def test_requests_without_a_new_proof_are_counted_in_the_next_event() -> None:
    async def request() -> None:
        log = InvitationLog()
        for proof in (None, None, "first", "first", "second"):
            log.log_request(1, proof)
        await trio.sleep(UNPROVEN_LOG_INTERVAL_S)
        log.log_request(1, "first")

    with capture_logs() as lines:
        trio.run(request, clock=MockClock(autojump_threshold=0))
    assert [line.get("count") for line in lines] == [1, None, None, 3]
