"""When replaced files are used or reported, on a clock that skips the waiting."""

import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from meshlb.config import Settings, parse
from meshlb.config.kept_files import contents_of, with_contents, with_snapshots_if_needed
from meshlb.node.config.certificate_watch import CertificateWatch
from tests.fakes.certificates import Authority
from tests.tasks import running_tasks

CONFIG = """
node.watch_certificates = true
[[listener]]
name = "web"
bind = "127.0.0.1:443"
routes = [{ redirect = "https://example.com/" }]
tls = { cert = "a.pem", key = "a.key", client_ca = "cas", client_crl = "crl" }
"""
RATE = 200


class Node:
    """Stands in for the reloader."""

    def __init__(self, folder: Path) -> None:
        self.one, self.two = Authority(folder, "one"), Authority(folder, "two")
        self.files, self.cas, self.crl = self.one.sign("a"), folder / "cas", folder / "crl"
        self.cas.write_bytes(self.one.ca.read_bytes() + self.two.ca.read_bytes())
        self.crl.write_bytes(self.one.revoking() + self.two.revoking())
        self.settings = with_snapshots_if_needed(parse(CONFIG, directory=folder))
        self.watch = CertificateWatch(self)

    async def apply_file_contents(self, basis: Settings, contents: Mapping[Path, bytes]) -> bool:
        self.settings = with_contents(basis, contents)
        return True

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        async with running_tasks(self.watch.run):
            await self.uses(self.one.sign("a").cert)  # Now it has seen all files.
            yield

    async def uses(self, path: Path) -> None:
        await until(lambda: contents_of(self.settings)[path] == path.read_bytes())

    async def reports(self, *reasons: str) -> None:
        await until(lambda: tuple(each.remedy for each in self.watch.warnings) == reasons)

    def remove_second_ca(self) -> None:
        self.cas.with_name("next").write_bytes(self.one.ca.read_bytes())
        self.cas.with_name("next").rename(self.cas)


async def until(is_true: Callable[[], bool]) -> None:
    with trio.fail_after(60 * RATE):
        while not is_true():  # noqa: ASYNC110 - no event tells of it
            await trio.sleep(1)


@pytest.fixture
def node(tmp_path: Path, mock_clock: MockClock) -> Node:
    mock_clock.rate = RATE
    return Node(tmp_path)


async def test_a_missing_file_or_a_pipe_is_reported_until_the_file_is_back(
    node: Node, mock_clock: MockClock
) -> None:
    async with node.watching():
        moved = node.cas.rename(node.cas.with_name("moved"))
        await node.reports("No such file or directory")
        os.mkfifo(node.cas)
        await node.reports("not a regular file")
        moved.rename(node.cas)
        await node.reports()


async def test_a_ca_is_removed_by_a_rename_during_a_reload(
    node: Node, mock_clock: MockClock
) -> None:
    async with node.watching():
        node.remove_second_ca()
        node.settings = node.settings.model_copy()
        node.watch.on_reload()
        await node.uses(node.cas)


async def test_a_file_that_was_gone_for_a_moment_of_a_reload_is_watched(
    node: Node, mock_clock: MockClock
) -> None:
    settings = parse(CONFIG, directory=node.crl.parent)
    moved = node.crl.rename(node.crl.with_name("moved"))
    node.settings = with_snapshots_if_needed(settings)
    moved.rename(node.crl)
    async with node.watching():
        node.crl.unlink()
        await node.reports("No such file or directory")


async def test_a_ca_that_was_removed_earlier_needs_no_revocation_list(
    node: Node, mock_clock: MockClock
) -> None:
    async with node.watching():
        node.remove_second_ca()
        await node.uses(node.cas)
        node.crl.write_bytes(node.one.revoking(node.files))
        await node.uses(node.crl)


async def test_a_certificate_is_used_once_it_is_valid(node: Node, mock_clock: MockClock) -> None:
    async with node.watching():
        await node.uses(node.one.sign("a", begins=timedelta(seconds=2)).cert)
        await node.reports()
