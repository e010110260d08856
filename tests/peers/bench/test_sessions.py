"""In the bench `sessions`, meshlb and its rivals give the right answer to each kind of client."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from tests.bench.frame import LOAD_CORE, PROXY_CORE
from tests.bench.session_tiers import SessionSetup, Tier
from tests.bench.sessions import NEW_SESSIONS, STORED, clients_of
from tests.peers.harness.backends import require


def test_every_operation_succeeds(tmp_path: Path) -> None:
    require("node", "haproxy", "redis-server")
    if not {LOAD_CORE, PROXY_CORE} <= os.sched_getaffinity(0):
        pytest.skip("benches need two cores")
    site = replace(SessionSetup.set_up(tmp_path), has_store=True, has_tls=True)
    meshlb, haproxy, redis = tiers = [Tier(name, site) for name in ("meshlb", "HAProxy", "Redis")]
    for tier in tiers:
        tier.wait_ready()
    for rival, rows in ((haproxy, NEW_SESSIONS), (redis, STORED)):
        with clients_of([rival, meshlb]) as clients:
            for title, kind in rows.items():
                clients.open(kind, clients=3)
                assert [len(result["times"]) for result in clients.run(9)] == [9, 9], title
