"""Each route that changes something has a confirmation, whose warnings are bounded."""

import pytest

from meshlb.admin.confirming import SENTENCE_BYTES_MAX, WARNINGS_MAX, _limit_warnings
from meshlb.admin.route import STEER, route
from meshlb.wire.limits import PAYLOAD_BYTES_MAX


def test_every_route_that_changes_something_says_how_it_is_confirmed() -> None:
    with pytest.raises(AssertionError, match="changes need `confirm`"):
        route("PUT", "/v1/new", role=STEER)


def test_many_long_warnings_fit_one_message() -> None:
    kept = _limit_warnings(iter(["🔥" * 2 * SENTENCE_BYTES_MAX] * (WARNINGS_MAX + 7)))
    assert kept[-1].startswith("7 more")
    assert len("".join(kept).encode()) < PAYLOAD_BYTES_MAX * 0.8
