"""Files that cannot be read, on a clock that skips the waiting."""

import os
from pathlib import Path
from types import SimpleNamespace

import trio
from trio.testing import MockClock

from meshlb.config import parse
from meshlb.config.kept_files import kept_if_watched
from meshlb.node.config.certificate_watch import CertificateWatch
from tests.fakes.certificates import Authority

CONFIG = """
node.watch_certificates = true
listener = [{ name = "web", bind = "127.0.0.1:80", pool = "app" }]
pool.app = { tls.ca = "authority.pem", backend = [{ name = "a", address = "127.0.0.1:1" }] }
"""


def test_a_missing_file_or_a_pipe_is_reported_until_the_file_is_back(tmp_path: Path) -> None:
    ca = Authority(tmp_path).ca
    settings = kept_if_watched(parse(CONFIG, directory=tmp_path))
    watch, clock = CertificateWatch(SimpleNamespace(settings=settings)), MockClock(rate=200)

    async def reports(*reasons: str) -> None:
        with trio.fail_after(60 * clock.rate):
            while tuple(each.remedy for each in watch.warnings) != reasons:  # noqa: ASYNC110
                await trio.sleep(1)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch.run)
            moved = ca.rename(tmp_path / "moved")
            await reports("No such file or directory")
            os.mkfifo(ca)
            await reports("not a regular file")
            moved.rename(ca)
            await reports()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)
