"""Probes of a real MariaDB, which blocks hosts that leave too many handshakes unfinished."""

import getpass
import random
import shutil
import subprocess
from tempfile import TemporaryDirectory

import pytest
import trio

from meshlb.config.schema import HealthSettings
from meshlb.core.protocols import mysql
from meshlb.model import Address
from meshlb.net.sockets import connecting
from meshlb.upstream.health.probe import probe
from tests.peers.harness.child import PATIENCE_S, REPOSITORY, wait_until
from tests.runtime.proxy.rig import scripted
from tests.unit.migration.haproxy.samples import health

SERVER = shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")
OTHER_PORT = 3307
USERS = """
    install soname 'auth_ed25519';
    create user haproxy;
    create user by_socket identified via unix_socket;
    create user by_key identified via ed25519 using password('secret');
    select 1
"""


def own_address() -> Address:
    """Return MySQL's port at an address of the loopback that no other test uses."""
    return Address(
        "127.{}.{}.{}".format(*random.SystemRandom().sample(range(1, 255), 3)), mysql.PORT
    )


@pytest.fixture(scope="module")
def mariadb():
    if SERVER is None:
        pytest.skip("mariadb-server is not installed")
    with TemporaryDirectory() as folder:
        address, socket = own_address(), f"--socket={folder}/socket"
        common = ["--no-defaults", f"--datadir={folder}/data", f"--user={getpass.getuser()}"]
        common += ["--innodb-log-file-size=4M", "--skip-name-resolve"]
        install = ["mariadb-install-db", *common, "--skip-test-db"]
        subprocess.run(install, check=True, capture_output=True)

        def query(text: str) -> str:
            argv = ["mariadb", "--no-defaults", socket, "-Ne", text]
            return subprocess.run(argv, check=False, capture_output=True, text=True).stdout

        with subprocess.Popen(
            [
                SERVER,
                *common,
                socket,
                f"--bind-address={address.host}",
                f"--extra-port={OTHER_PORT}",
            ]
        ) as server:
            try:
                wait_until(lambda: query(USERS), "MariaDB to start")
                yield address, query
            finally:
                server.kill()


@pytest.mark.parametrize(
    ("line", "passes"),
    [
        ("", True),
        ("option mysql-check", True),
        ("option mysql-check user haproxy", True),
        ("option mysql-check user haproxy post-41", True),
        ("option mysql-check user by_socket", False),
        ("option mysql-check user by_key", True),
        ("option tcp-check; tcp-check expect string MariaDB", True),
    ],
)
def test_probes_complete_the_handshake(mariadb, line: str, passes: bool) -> None:
    address, query = mariadb
    options, notes = health(line, mode="tcp")
    settings = HealthSettings.model_validate(options).model_copy(update={"timeout_s": PATIENCE_S})
    query("flush status")
    faults = [trio.run(probe, address, settings) for _ in range(5)]
    assert ([each == "" for each in faults], notes) == ([passes] * 5, 0), faults
    assert query("show global status like 'Aborted_connects_preauth'").split()[1] == "0"


async def test_another_service_at_the_port_passes_without_a_greeting() -> None:
    address = own_address()
    (listener,) = await trio.open_tcp_listeners(address.port, host=address.host)
    async with listener:
        assert await probe(address, HealthSettings()) == ""


def test_the_manual_has_the_same_steps() -> None:
    page = (REPOSITORY / "docs/health-checks.md").read_text()
    assert all(text in page for step in mysql.login_steps() for text in step.values())


@pytest.fixture
def late_probes(monkeypatch) -> None:
    """Make each probe as late as in a node that stalls, so that its server accepts it."""
    monkeypatch.setattr(connecting, "ACK_HELD_S_MAX", 0.0)


def test_mariadb_does_not_see_default_probes(mariadb) -> None:
    address, query = mariadb

    def accepted_probes() -> int:
        before = int(query("show global status like 'Connections'").split()[1])
        assert [trio.run(probe, address, HealthSettings()) for _ in range(5)] == [""] * 5
        return int(query("show global status like 'Connections'").split()[1]) - before - 1

    # The kernel completes a handshake if this process stalls.
    wait_until(lambda: accepted_probes() == 0, "five probes that MariaDB does not accept")


@pytest.mark.usefixtures("late_probes")
def test_late_probes_complete_the_handshake(mariadb) -> None:
    address, query = mariadb
    query("flush status")
    settings = HealthSettings.model_validate({"timeout": "1m"})
    assert [trio.run(probe, address, settings) for _ in range(5)] == [""] * 5
    assert query("show global status like 'Aborted_connects_preauth'").split()[1] == "0"


@pytest.mark.usefixtures("late_probes")
async def test_another_service_at_the_port_is_sent_nothing() -> None:
    address = own_address()
    (listener,) = await trio.open_tcp_listeners(address.port, host=address.host)
    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(probe, address, HealthSettings())
        async with await listener.accept() as stream:
            await stream.send_all(b"\0\0\0\4\0\0\0\0\0")  # The SETTINGS of HTTP/2.
            assert await stream.receive_some() == b""


@pytest.mark.usefixtures("late_probes")
async def test_late_probes_find_mysql_at_another_port(mariadb, tmp_path) -> None:
    address, query = mariadb

    def count(name: str) -> int:
        return int(query(f"show global status like '{name}'").split()[1])

    async def logins(more: int) -> None:
        wanted = count("Access_denied_errors") + more
        await trio.to_thread.run_sync(
            wait_until, lambda: count("Access_denied_errors") >= wanted, "logins"
        )

    quick = 'interval = "100ms"\ntimeout = "1m"'
    async with scripted(tmp_path, protocol="tcp", health=quick) as rig:
        await rig.reload((str(rig.backend().address), f"{address.host}:{OTHER_PORT}"))
        await logins(1)
        unfinished = count("Aborted_connects_preauth")
        await logins(5)
        assert count("Aborted_connects_preauth") == unfinished
