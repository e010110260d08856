"""The cluster that most tests of Ingress objects use."""

from pathlib import Path

import pytest

from tests.unit.kubernetes.cluster import Cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)
