"""Real Redis servers, to which the tests compare nodes."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshlb.model import Address
from tests.peers.harness.backends import accepts, require
from tests.peers.harness.child import wait_until
from tests.peers.harness.ports import free_port
from tests.runtime.redis.kit import PASSWORD


@pytest.fixture(scope="module")
def redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Address]:
    yield from _redis(tmp_path_factory.mktemp("redis"))


@pytest.fixture(scope="module")
def guarded_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Address]:
    yield from _redis(tmp_path_factory.mktemp("redis"), "--requirepass", PASSWORD)


def _redis(folder: Path, *options: str) -> Iterator[Address]:
    require("redis-server")
    port = free_port()
    argv = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", *options]
    with subprocess.Popen(argv, cwd=folder, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: accepts(port), "redis-server accepts")
            yield Address("127.0.0.1", port)
        finally:
            process.kill()
