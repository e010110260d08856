"""In the bench `visits`, meshlb and each of its rivals serve the clients."""

import os
from pathlib import Path

import pytest

from tests.bench.frame import LOAD_CORE, PROXY_CORE
from tests.bench.visits import NGINX_STREAM, VISITS, VisitSetup, measure, start_meshlb, start_rivals
from tests.peers.harness.backends import require


@pytest.mark.parametrize(
    ("row", "rival"),
    [
        ("browser's visit, JSESSIONID", "haproxy"),
        ("CONNECT tunnel", "squid"),
        ("UDP query from a new port", "nginx"),
    ],
)
def test_no_visit_fails_or_changes_its_backend(tmp_path: Path, row: str, rival: str) -> None:
    require(rival)
    if rival == "nginx" and not NGINX_STREAM.exists():
        pytest.skip("libnginx-mod-stream is not installed")
    if not {LOAD_CORE, PROXY_CORE} <= os.sched_getaffinity(0):
        pytest.skip("benches need two cores")
    site, visit = VisitSetup.set_up(tmp_path, nodes=1), VISITS[row]._replace(warm_up_s=0)
    for start in (start_rivals, start_meshlb):
        job = {"seconds": 0, "patience": 60, "visitsMax": 3}
        *_, failed_or_moved = measure(site, visit, start(site, visit), 0, **job)
        assert failed_or_moved == 0
