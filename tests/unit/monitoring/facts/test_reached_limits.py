from structlog.testing import capture_logs

from meshlb.monitoring.facts.reached_limits import (
    CHECK_EVERY_S,
    LISTED_FOR_S,
    LimitUsage,
    ReachedLimits,
)

REACHED = "limit reached; `most` is its value, `beyond` says what happens to the excess"


def found(*, backends: bool = False, heads: int = 0) -> list[LimitUsage]:
    return [
        LimitUsage(
            "backends found by a name", "pool app", 1_024, backends, 0, "7 more get no requests"
        ),
        LimitUsage(
            "bytes in the head of a response", "", 262_144, False, heads, "the client gets 502"
        ),
    ]


class ClockedLimits:
    def __init__(self) -> None:
        self.limits = ReachedLimits(None)  # type: ignore[arg-type]  # The test says what is used.
        self.now = 100.0

    def check(
        self, uses: list[LimitUsage], *, after_s: float = CHECK_EVERY_S
    ) -> tuple[list[str], set[str]]:
        """What the log says, and which limits are shown then."""
        self.now += after_s
        with capture_logs() as logged:
            self.limits.update_reached(self.now, iter(uses))
        return [each["event"] for each in logged], {each.where for each in self.limits.view()}


def test_a_limit_is_logged_once_and_shown_for_as_long_as_it_is_reached() -> None:
    limits = ClockedLimits()
    assert limits.check(found()) == ([], set())
    assert limits.check(found(backends=True)) == ([REACHED], {"pool app"})
    assert limits.check(found(backends=True)) == ([], {"pool app"})
    assert limits.check(found()) == (["limit no longer reached"], set())


def test_a_briefly_reached_limit_stays_visible_for_a_while() -> None:
    limits = ClockedLimits()
    assert limits.check(found(heads=3)) == ([REACHED], {""})
    assert limits.check(found(heads=3), after_s=LISTED_FOR_S - 1) == ([], {""})
    assert limits.check(found(heads=4)) == ([], {""})
    assert limits.check(found(heads=4), after_s=LISTED_FOR_S + 1) == (
        ["limit no longer reached"],
        set(),
    )


def test_a_limit_that_is_still_shown_is_no_longer_recent() -> None:
    limits = ClockedLimits()
    limits.check(found(heads=3))
    assert [each.is_recent for each in limits.limits.view()] == [True]
    limits.check(found(heads=3), after_s=LISTED_FOR_S / 2)
    assert [each.is_recent for each in limits.limits.view()] == [False]
