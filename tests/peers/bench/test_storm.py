"""In the bench `storm`, the clients of each proxy come back to their backends, and resume."""

import math
import os
from pathlib import Path

import pytest

from tests.bench.frame import LOAD_CORE, PROXY_CORE
from tests.bench.storm import CLUSTERS, Storm, measure, set_up
from tests.peers.harness.backends import require


@pytest.mark.parametrize(
    ("proxy", "resumes"), [*((proxy, True) for proxy in CLUSTERS), ("haproxy", False)]
)
def test_all_clients_of_a_dead_node_are_back(tmp_path: Path, proxy: str, resumes: bool) -> None:
    require("cc", "haproxy", "nginx")
    if not Path("/usr/include/openssl/ssl.h").exists():
        pytest.skip("libssl-dev is not installed")
    if not {LOAD_CORE, PROXY_CORE} <= os.sched_getaffinity(0):
        pytest.skip("benches need two cores")
    storm = Storm(clients=60, resumes=resumes, patience_s=60)
    _, back_s, _, failed, moved, resumed, *_ = measure(set_up(tmp_path), storm, CLUSTERS[proxy])
    assert math.isfinite(back_s)
    assert (failed, moved, resumed) == (0, 0, 100 * resumes)
