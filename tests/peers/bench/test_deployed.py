"""The benches `deployed` and `options` run, and their clients are as many as they say."""

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from tests.bench import deployed, options
from tests.bench.application import Application
from tests.bench.frame import LOAD_CORE, PROXY_CORE
from tests.bench.option_rows import ROWS
from tests.peers.harness.backends import require

SESSIONS = 200


@pytest.fixture
def application(tmp_path: Path) -> Application:
    require("cc", "haproxy", "nginx")
    if not Path("/usr/include/openssl/ssl.h").exists():
        pytest.skip("libssl-dev is not installed")
    if not {LOAD_CORE, PROXY_CORE} <= os.sched_getaffinity(0):
        pytest.skip("benches need two cores")
    return Application.start(tmp_path)


@pytest.mark.parametrize("name", ["bare", "header-key", "source-ip", "forwarded-ip", "everything"])
def test_each_session_has_its_own_key(application: Application, name: str) -> None:
    row = replace(deployed.ROWS[name], has_log=True)
    load = replace(deployed.load_of(row, SESSIONS), connections=1)
    proxies = deployed.start(application, name, row, load, deployed.PROXIES)
    result = deployed.measure(proxies, row, load, application.root, rounds=1, seconds=0.02)
    assert min(result.cpu_us[kind] for kind in deployed.PROXIES) > 0
    proxies["meshlb"].terminate()
    lines = (proxies["meshlb"].folder / "access.log").read_text().splitlines()
    assert len({json.loads(line)["key"] for line in lines[-SESSIONS:]}) > 0.95 * SESSIONS


def test_each_option_has_its_effect_on_the_traffic_of_its_row(application: Application) -> None:
    _, node = options.start_nodes(application)
    for name, row in ROWS.items():
        if not name.startswith("backend-name"):  # They need an /etc/hosts of their own.
            node.apply(row)
    with pytest.raises(SystemExit, match="expected 'note=shop;' in the response"):
        node.apply(replace(ROWS["set-request"], route=""))


@pytest.mark.parametrize("name", ["proxy-protocol", "refuse"])
def test_a_row_of_options_has_a_ratio(application: Application, name: str) -> None:
    nodes = options.start_nodes(application)
    assert options.measure(nodes, ROWS[name], application.root, rounds=1, seconds=0.02).ratio > 0
