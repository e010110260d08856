"""The word that the dashboard shows for a certificate."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from meshlb.admin.commands.certificate_states import certificate_states
from meshlb.config.certificates.dates import Lifetime, warning_period
from meshlb.config.certificates.trust import Expiry

BEGINS = datetime(2026, 1, 1, tzinfo=UTC)
LIFETIME = timedelta(days=6)


@pytest.mark.parametrize(("day", "state"), [(1, "valid"), (5, "expiring"), (7, "expired")])
def test_a_renewed_certificate_is_expiring_only_once_it_is_overdue(day: int, state: str) -> None:
    file = Lifetime(Path("a.pem"), BEGINS, BEGINS + LIFETIME, is_renewed=True)
    warn_before = warning_period(LIFETIME, is_renewed=True)
    from_acme = Expiry(Path("ACME"), "certificate", BEGINS + LIFETIME, warn_before, "")
    states = certificate_states([file], [(("a", "b"), from_acme)], BEGINS + timedelta(days=day))
    assert states == {"a.pem": state, "a,b": state}


def test_a_certificate_that_begins_later_is_invalid() -> None:
    file = Lifetime(Path("a.pem"), BEGINS, BEGINS + LIFETIME)
    assert certificate_states([file], [], BEGINS - timedelta(days=1)) == {"a.pem": "invalid"}
