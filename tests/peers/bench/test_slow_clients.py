"""Two workers of gunicorn serve a crowd of slow clients through buffers, with whole bodies."""

import asyncio
from pathlib import Path

from tests.bench.proxies import side_by_side
from tests.bench.slow_clients import BUFFERING, crowd, gunicorn
from tests.peers.harness import backends


def test_django_gets_and_sends_whole_bodies_through_the_buffers_of_workers(tmp_path: Path) -> None:
    application = gunicorn(tmp_path)
    backends.start([application])
    started = side_by_side(tmp_path, {"meshlb": BUFFERING["meshlb"]}, [application], workers=2)
    assert asyncio.run(crowd(started["meshlb"].port, 20, seconds=1)) == [True] * 40
