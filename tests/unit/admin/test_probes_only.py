"""The admin API of a node whose monitoring cannot start."""

import pytest

from meshlb.admin.probes_only import probe_response


@pytest.mark.parametrize(("why_not_ready", "readiness"), [("", 200), ("it is joining", 503)])
def test_only_the_probes_are_answered(why_not_ready: str, readiness: int) -> None:
    responses = [probe_response(path, why_not_ready) for path in ("/healthz", "/readyz", "/")]
    assert [each.status_code for each in responses] == [200, readiness, 500]
