"""Failover of a database at real nodes, with workers and after an upgrade."""

import asyncio
import os
import shutil
import signal
import socket
import ssl
import subprocess
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.fakes.certificates import Authority
from tests.peers.harness.child import PATIENCE_S, REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.postgres import PROGRAMS, USER, Postgres, query, url
from tests.peers.harness.upgrades import upgraded
from tests.unit.migration.importing import imported

PATRONI = REPOSITORY / "tests/unit/migration/published/haproxy/patroni.cfg"


@pytest.fixture
def databases():
    if PROGRAMS is None:
        pytest.skip("postgresql is not installed")
    with TemporaryDirectory() as folder:
        if USER:
            shutil.chown(folder, USER)
        with (
            closing(Postgres(Path(folder, "1"))) as primary,
            closing(Postgres(Path(folder, "2"), primary)) as standby,
        ):
            yield primary, standby


def patroni_tables(port: int, databases) -> str:
    text = PATRONI.read_text().replace("*:5000", f"127.0.0.1:{port}").replace("3s", "100ms")
    text = text[: text.index("listen stats")] + text[text.index("listen postgres") :]
    for number, each in enumerate(databases, 41):
        text = text.replace(f"10.0.0.{number}:5432", f"127.0.0.1:{each.port}")
        text = text.replace("port 8008", f"port {each.role.server_port}", 1)
    converted = imported(text).text
    return converted[converted.index("[[listener]]") :]


def test_writers_leave_a_demoted_primary_for_the_promoted_standby(start_node, databases, tmp_path):
    old, new = databases
    node = start_node(tables=lambda node: patroni_tables(node.port, databases), workers=2)
    query(node.port, "create table rows (writer int)")
    (script := tmp_path / "write.sql").write_text(
        "insert into rows select pg_backend_pid() \\watch 0.01"
    )
    argv = [f"{PROGRAMS}/psql", "-Xq", url(node.port), "-f", script]
    with ExitStack() as stack:
        writers = [
            stack.enter_context(subprocess.Popen(argv, stdout=subprocess.DEVNULL)) for _ in range(4)
        ]
        for writer in writers:
            stack.callback(writer.kill)
        count = "select count(distinct writer) from rows"
        wait_until(lambda: query(old.port, count) == "4", "all clients write")
        asyncio.run(upgraded(node))
        assert [writer.poll() for writer in writers] == [None] * 4
        old.leads = False  # It still takes writes, so only the node can end these clients.
        assert [writer.wait(PATIENCE_S) for writer in writers] == [2] * 4
    new.promote()
    wait_until(lambda: node.backend_states()["postgresql2"] == "up", "the standby is up")
    assert node.ask("/v1/reload", method="POST")[0] == 200
    assert query(node.port, "insert into rows select 0 returning inet_server_port()") == str(
        new.port
    )
    assert "closing the connections to a backend" in node.output()


@pytest.mark.parametrize("workers", [0, 1])
def test_an_earlier_process_leaves_a_backup_when_the_primary_is_back(start_node, tmp_path, workers):
    files = (authority := Authority(tmp_path)).sign("db.test")
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        node = start_node(
            workers=workers,
            tables=lambda node: (
                f"""
[[listener]]
name = "db"
bind = "127.0.0.1:{node.port}"
protocol = "tcp"
tls.certificates = [{{ cert = "{files.cert}", key = "{files.key}" }}]
pool = "app"
[pool.app]
close_backups = true
balance = "round-robin"
sticky = [{{ by = "source-ip" }}]
health.interval = "10m"
backend = [
    {{ name = "first", address = "{address}" }},
    {{ name = "spare", address = "{address}", backup = true }},
]
"""
            ),
        )
        assert meshlb(node, "drain", "first").returncode == 0
        tls = ssl.create_default_context(cafile=authority.ca)
        plain = socket.create_connection(node.door, PATIENCE_S)
        with tls.wrap_socket(
            plain, server_hostname="db.test", suppress_ragged_eofs=False
        ) as client:
            wait_until(lambda: bool(node.pins()), "the client is pinned")
            asyncio.run(upgraded(node))
            assert node.ask("/v1/reload", method="POST")[0] == 200
            told = meshlb(node, "explain", "--url", f"tcp://db.test:{node.port}", "127.0.0.1")
            assert "spare (up) of pool app" in told.stdout, told
            assert node.metric("meshlb_connections", kind="tunnels") == 1
            assert meshlb(node, "ready", "first").returncode == 0
            with pytest.raises((ConnectionResetError, ssl.SSLEOFError)):
                client.recv(1)


def test_a_hung_worker_sends_nothing_to_a_server_that_is_reported_down(start_node):
    with ExitStack() as stack:
        server, role = (
            stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
            for _ in range(2)
        )
        node = start_node(
            workers=1,
            tables=lambda node: (
                f"""
[[listener]]
name = "db"
bind = "127.0.0.1:{node.port}"
protocol = "tcp"
pool = "app"
[pool.app]
close_when_down = true
health = {{ port = {role.getsockname()[1]}, interval = "200ms" }}
backend = [{{ name = "db", address = "127.0.0.1:{server.getsockname()[1]}" }}]
"""
            ),
        )
        client = stack.enter_context(socket.create_connection(node.door, PATIENCE_S))
        server.settimeout(PATIENCE_S)
        accepted = stack.enter_context(server.accept()[0])
        accepted.settimeout(PATIENCE_S)
        (worker,) = node.ask("/v1/status")[1]["workers"]
        os.kill(worker["pid"], signal.SIGSTOP)
        try:
            client.sendall(b"write")
            role.close()
            wait_until(lambda: "backend is down" in node.output(), "the server is down")
        finally:
            with suppress(ProcessLookupError):
                os.kill(worker["pid"], signal.SIGCONT)
        with suppress(ConnectionResetError):
            assert accepted.recv(5) == b""
