"""A move waits for a query of real PostgreSQL, but not for the idle session that it leaves."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio

from meshlb.proxy.data_plane import address_draining
from meshlb.proxy.data_plane.address_draining import cut_addresses, drain_addresses
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.postgres import PROGRAMS, USER, Postgres, query, url
from tests.runtime.proxy.rig import eventually, running

HERE = ["127.0.0.1"]
SLOW = "select 'done', pg_sleep(1)"
STARTED = "select count(*) from pg_stat_activity where query like 'select ''done%'"


@pytest.fixture
def database() -> Iterator[Postgres]:
    if PROGRAMS is None:
        pytest.skip("postgresql is not installed")
    with TemporaryDirectory() as folder:
        if USER:
            shutil.chown(folder, USER)
        with closing(Postgres(Path(folder, "1"))) as started:
            yield started


async def test_a_query_after_the_login_finishes_and_the_idle_session_is_cut(
    tmp_path, database: Postgres, monkeypatch
):
    monkeypatch.setattr(address_draining, "NEW_TUNNEL_S", 3_600.0)  # However slow the machine is.
    async with running(tmp_path, {"s1": database.port}, protocol="tcp") as rig:
        argv = [f"{PROGRAMS}/psql", "-XAtq", url(rig.address.port), "-c", SLOW, "-f", "-"]
        psql = await trio.lowlevel.open_process(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert psql.stdout is not None
        try:
            await eventually(lambda: query(database.port, STARTED) == "1")
            with trio.fail_after(PATIENCE_S):
                await drain_addresses(rig.plane, HERE, timeout_s=2 * PATIENCE_S)
            assert len(rig.plane.tunnels) == 1
            await cut_addresses(rig.plane, HERE, delivery_timeout_s=0)
            assert (await psql.stdout.receive_some()).startswith(b"done")
        finally:
            psql.kill()
            await psql.wait()
