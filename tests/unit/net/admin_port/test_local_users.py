import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from meshlb.net.admin_port import local_users
from meshlb.net.admin_port.local_users import is_root_or_own_user, user_of
from tests.peers.harness.backends import tool

ROOT = Path(__file__).parents[4]

RESET_ON_CLOSE = b"\1\0\0\0\0\0\0\0"


@pytest.fixture(params=["sock_diag", "table"])
def _source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """By both ways in which a kernel tells."""

    def silent(client: object, server: object) -> int:
        raise FileNotFoundError

    if request.param == "table":
        monkeypatch.setattr(local_users, "owner_of", silent)


@pytest.fixture
def listening() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as made:
        yield made


@pytest.mark.usefixtures("_source")
@pytest.mark.parametrize(
    ("listens_at", "connects_to"),
    [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("::", "::ffff:127.0.0.1")],
)
def test_the_user_at_the_other_end_of_a_connection_is_known(listens_at, connects_to):
    family = socket.AF_INET6 if ":" in listens_at else socket.AF_INET
    try:
        is_dual = listens_at == "::"
        listening = socket.create_server((listens_at, 0), family=family, dualstack_ipv6=is_dual)
    except OSError as error:
        pytest.skip(f"{listens_at}: {error}")
    with listening, socket.socket(family) as client:
        listening_port = listening.getsockname()[1]
        client.connect((connects_to, listening_port))
        host, port, *_ = client.getsockname()
        server = connects_to.removeprefix("::ffff:"), listening_port
        assert user_of((host.removeprefix("::ffff:"), port), server) == os.getuid()
        assert user_of(("192.0.2.1", port), server) is None
        with listening.accept()[0] as served:
            assert is_root_or_own_user(served)


@pytest.mark.usefixtures("_source")
def test_a_half_closed_peer_is_identified_and_a_closed_one_is_not(listening: socket.socket) -> None:
    client = socket.create_connection(listening.getsockname())
    ends = client.getsockname(), client.getpeername()
    served, _ = listening.accept()
    with served:
        client.shutdown(socket.SHUT_WR)
        assert is_root_or_own_user(served)
        client.close()
        assert user_of(*ends) is None
        assert not is_root_or_own_user(served)
    assert user_of(*ends) is None


def test_a_client_is_not_mistaken_for_the_next_user_of_its_port(listening: socket.socket) -> None:
    nobody_elses = "127.55.0.1"
    with socket.create_connection(listening.getsockname(), None, (nobody_elses, 0)) as stranger:
        ends = stranger.getsockname(), stranger.getpeername()
        served, _ = listening.accept()
        stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    with served, socket.socket() as owner:
        owner.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        owner.bind(ends[0])
        owner.connect(ends[1])
        assert user_of(*ends) == os.getuid()
        assert not is_root_or_own_user(served)


def test_any_client_of_a_unix_socket_is_treated_as_the_owner(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as listening, socket.socket(socket.AF_UNIX) as client:
        listening.bind(str(tmp_path / "admin"))
        listening.listen()
        client.connect(str(tmp_path / "admin"))
        with listening.accept()[0] as served:
            assert is_root_or_own_user(served)


ASKS_ITSELF = """
import socket
from meshlb.net.admin_port.local_users import is_root_or_own_user
with socket.create_server(("127.0.0.1", 0)) as listening:
    with socket.create_connection(listening.getsockname()) as client:
        print(is_root_or_own_user(listening.accept()[0]))
"""


def test_an_unmapped_user_in_a_user_namespace_is_not_the_owner() -> None:
    unshare = [tool("unshare"), "--user"]
    if subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("this kernel makes no users of one's own")
    argv = [*unshare, sys.executable, "-c", ASKS_ITSELF]
    told = subprocess.run(argv, capture_output=True, text=True, cwd=ROOT)
    assert told.stdout == "False\n", told.stderr


@pytest.mark.parametrize(("user", "is_owner"), [(0, True), (1000, True), (1001, False)])
def test_only_root_and_the_nodes_user_are_owners(listening, monkeypatch, user, is_owner) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(local_users, "user_of", lambda *_: user)  # A test cannot be three users.
    with socket.create_connection(listening.getsockname()), listening.accept()[0] as served:
        assert is_root_or_own_user(served) == is_owner


def test_a_connection_that_is_lost_during_the_look_up_has_no_owner(listening) -> None:
    with socket.create_connection(listening.getsockname()), listening.accept()[0] as served:
        losing = Mock(wraps=served)
        losing.getpeername.side_effect = [served.getpeername(), OSError("not connected")]
        assert not is_root_or_own_user(losing)
