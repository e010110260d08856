"""An override with an impossible time is still applied and shown."""

from unittest.mock import Mock

import pytest

from meshlb.model import BackendName, BackendState, NodeName, PoolName
from meshlb.node.backends.overrides import AppliedOverrides
from meshlb.views import iso_time
from meshlb.wire.messages import BackendOverride


@pytest.mark.parametrize(("stamp_ms", "year"), [(2**48, "9999"), (-(2**63), "1000")])
def test_a_stamp_outside_the_calendar_is_applied(stamp_ms: int, year: str) -> None:
    serving, state = Mock(), BackendState.DRAINING
    override = BackendOverride(PoolName("web"), BackendName("s1"), state, stamp_ms, NodeName("a"))
    AppliedOverrides(Mock(latest=lambda pool, backend: override), serving).apply(override)
    serving.backend().set_admin_state.assert_called_once()
    assert iso_time(stamp_ms / 1_000).startswith(year)
