"""In the bench `datagrams`, each proxy forwards from the devices' addresses, and all is counted."""

import os
from pathlib import Path

import pytest

from tests.bench import datagrams, https_load
from tests.bench.frame import LOAD_CORE, PROXY_CORE
from tests.bench.visits import NGINX_STREAM
from tests.peers.harness.backends import require
from tests.peers.harness.child import wait_until


@pytest.mark.parametrize("command", [datagrams.nginx, datagrams.meshlb])
def test_all_datagrams_reach_the_collectors(tmp_path: Path, command: datagrams.Command) -> None:
    require("cc", "ip", "nginx")
    if not (Path("/usr/include/openssl/ssl.h").exists() and Path(NGINX_STREAM).exists()):
        pytest.skip("libssl-dev or libnginx-mod-stream is not installed")
    if not {LOAD_CORE, PROXY_CORE} <= os.sched_getaffinity(0):
        pytest.skip("benches need two cores")
    https_load.build(tmp_path, ("datagram_devices",))
    with datagrams.running(tmp_path, command, devices=20, is_transparent=True) as site:
        wait_until(lambda: site.send(4_000, 1_000).lost == 0, "a run loses nothing")
