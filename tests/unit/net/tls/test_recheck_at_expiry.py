"""How often the clients of a large fleet are checked."""

from types import SimpleNamespace
from typing import Any

from meshlb.net.tls.recheck_at_expiry import RECHECKS_PER_S_MAX, RecheckAtExpiry


def test_the_next_check_waits_the_longer_the_more_clients_were_checked() -> None:
    reactor: Any = SimpleNamespace(now=0.0, schedule=lambda subject, at: None)
    expiries, reviews = RecheckAtExpiry(reactor), []
    expiries.recheck.bind(lambda: reviews.append(True))
    for _ in range(10 * RECHECKS_PER_S_MAX):
        expiries.add_expiry_after_recheck(expires_at=1.0)
    assert (expiries.check_deadline(9.0), reviews) == (10.0, [])
    assert (expiries.check_deadline(11.0), reviews) == (None, [True])


def test_a_check_that_has_failed_is_scheduled_again() -> None:
    times: list[float] = []
    reactor: Any = SimpleNamespace(now=0.0, schedule=lambda subject, at: times.append(at))
    RecheckAtExpiry(reactor).abort()
    assert times == [1.0]
