"""The cluster that most tests of the Gateway API use."""

from pathlib import Path

import pytest

from tests.unit.kubernetes.gateway.cluster import GatewayCluster


@pytest.fixture
def cluster(tmp_path: Path) -> GatewayCluster:
    return GatewayCluster(tmp_path)
