import socket
import threading
from pathlib import Path

import pytest

from meshlb.cli.client import AdminClient
from meshlb.config import UnixPath
from meshlb.config.schema import ADMIN_ADDRESS
from meshlb.errors import ListenError
from meshlb.model import Address
from meshlb.net.admin_port import own_socket
from meshlb.net.admin_port.listening import AdminSocket, open_local_socket
from tests.peers.harness.network import Network


def test_a_connection_made_before_the_server_is_loaded_is_queued() -> None:
    door = AdminSocket(Address("127.0.0.1", 0))
    assert isinstance(door.place, Address)
    with socket.create_connection((door.place.host, door.place.port)) as early:
        served, _ = door.sock.accept()
        with served:
            assert served.getpeername() == early.getsockname()
    door.close()


def test_a_port_in_use_is_one_clear_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        bind = Address("127.0.0.1", taken.getsockname()[1])
        with pytest.raises(ListenError, match=f"cannot listen on {bind}: the address is in use"):
            AdminSocket(bind)


def test_a_unix_socket_is_private_and_removed_at_the_end(tmp_path: Path) -> None:
    path = tmp_path / "admin.sock"
    door = AdminSocket(UnixPath(path))
    assert path.stat().st_mode & 0o777 == 0o600
    door.close()
    assert not path.exists()


def test_the_stale_socket_of_a_killed_node_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "admin.sock"
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(str(path))
    AdminSocket(UnixPath(path)).close()


def test_the_socket_of_a_live_node_is_not_replaced(tmp_path: Path) -> None:
    path = tmp_path / "admin.sock"
    with socket.socket(socket.AF_UNIX) as alive:
        alive.bind(str(path))
        alive.listen()
        with pytest.raises(ListenError, match="in use"):
            AdminSocket(UnixPath(path))
        assert path.exists()


def test_a_file_that_is_no_socket_is_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "precious"
    path.write_text("keep me")
    with pytest.raises(ListenError):
        AdminSocket(UnixPath(path))
    assert path.read_text() == "keep me"


def test_the_default_admin_address_also_gets_a_private_unix_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(own_socket, "_SYSTEM_RUNTIME_DIR", str(tmp_path / "run"))
    assert str(ADMIN_ADDRESS) == own_socket.DEFAULT_ADMIN_ADDRESS
    with Network() as network, network.host().entered():
        assert open_local_socket(Address("127.0.0.1", 7901)) is None
        door = open_local_socket(ADMIN_ADDRESS)
        assert door is not None
        path = Path(str(door.place).removeprefix("unix:"))
        assert path.stat().st_mode & 0o777 == 0o600
        assert path.parent.stat().st_mode & 0o022 == 0

        def answer() -> None:
            door.sock.setblocking(True)
            with door.sock.accept()[0] as asked:
                asked.recv(4096)
                asked.sendall(b'HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{"node": "a"}')

        thread = threading.Thread(target=answer)
        thread.start()
        assert AdminClient(f"http://{ADMIN_ADDRESS}", token=None).get("/v1/status")["node"] == "a"
        thread.join()
        assert open_local_socket(ADMIN_ADDRESS) is None  # Two nodes cannot have it.
        door.close()
        assert not path.exists()
