"""`meshlb proxy` in front of real servers, as a developer runs it on one machine."""

import asyncio
import fcntl
import os
import signal
import socket
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from http.cookiejar import CookieJar
from pathlib import Path

import pytest
from websockets.asyncio.client import connect

from meshlb.cli.proxy import PREDECESSOR_WAIT_S
from tests.peers.harness.backends import Backend, accepts, python_backend, start
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.names import Hosts
from tests.peers.harness.ports import free_port

READY = "Ctrl-C stops it."


class Proxy(Child):
    """The command, with a temporary folder of its own, which has to be empty in the end."""

    def __init__(self, folder: Path, name: str, *arguments: str) -> None:
        self.temporary = folder / f"{name}-tmp"
        self.temporary.mkdir()
        argv = [PYTHON, "-m", "meshlb", "proxy", *arguments]
        env = {"TMPDIR": str(self.temporary), "HOME": str(folder)}
        super().__init__(name, argv, folder / name, env=env)

    def wait_ready(self) -> None:
        wait_until(
            lambda: READY in self.output() or not self.is_running, f"{self.name} says it is ready"
        )
        assert self.is_running, self.output()

    @property
    def port(self) -> int:
        """The one that it has printed."""
        address = self.output().partition(" is ready")[0]
        return int(address.rpartition("http://localhost:")[2].strip("/"))


def named(*backends: Backend) -> list[str]:
    return [f"localhost:{backend.port}" for backend in backends]


def browser() -> urllib.request.OpenerDirector:
    """A client that sends its cookies to every port of a host, as browsers do."""
    return urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(CookieJar())
    )


def backend_of(client: urllib.request.OpenerDirector, port: int) -> str:
    with client.open(f"http://127.0.0.1:{port}/") as response:
        return str(response.headers["X-Backend"])


def assert_unavailable(port: int) -> None:
    with pytest.raises(urllib.error.HTTPError, match="503") as refusal:
        backend_of(browser(), port)
    refusal.value.close()


async def websocket_backends(port: int, times: int) -> list[str]:
    """The backends that a client meets which brings its first cookie back."""
    met, cookie = [], {}
    for _ in range(times):
        url = f"ws://127.0.0.1:{port}/"
        async with connect(url, additional_headers=cookie, open_timeout=None) as connection:
            met.append(str(await connection.recv()).split()[0])
            assert connection.response is not None
            if fresh := connection.response.headers.get("Set-Cookie"):
                cookie = {"Cookie": fresh.partition(";")[0]}
    return met


def test_clients_and_websockets_keep_their_server_and_no_temporary_file_stays(
    tmp_path: Path,
) -> None:
    backends = [python_backend("echo", name, tmp_path) for name in ("a", "b")]
    start(backends)
    proxy = Proxy(tmp_path, "proxy", *named(*backends))
    proxy.start()
    proxy.wait_ready()

    met = []
    for _ in range(4):
        client = browser()
        first = backend_of(client, proxy.port)
        assert [backend_of(client, proxy.port) for _ in range(4)] == [first] * 4
        met.append(first)
    assert set(met) == {"a", "b"}
    for _ in range(2):
        assert len(set(asyncio.run(websocket_backends(proxy.port, 4)))) == 1

    port = proxy.port
    proxy.signal(signal.SIGINT)
    assert proxy.wait() == 0, proxy.output()
    assert list(proxy.temporary.iterdir()) == []
    assert not accepts(port)


def test_clients_keep_their_server_through_a_restart_and_a_drain_ends(tmp_path: Path) -> None:
    backends = [python_backend("echo", name, tmp_path) for name in ("a", "b", "c")]
    start(backends)
    port = free_port()
    proxy = Proxy(tmp_path, "proxy", f"--port={port}", *named(*backends))
    proxy.start()
    proxy.wait_ready()
    clients = [browser() for _ in range(12)]
    before = [backend_of(client, port) for client in clients]
    admin_url = proxy.output().partition("--admin ")[2].split()[0]
    drain = command("drain", "--admin", admin_url, "s1")
    assert drain.returncode == 0, drain.stderr
    assert proxy.terminate() == 0

    again = Proxy(tmp_path, "again", f"--port={port}", *named(*backends))
    again.start()
    again.wait_ready()
    assert [backend_of(client, port) for client in reversed(clients)] == before[::-1]
    assert {backend_of(browser(), port) for _ in range(6)} == {"a", "b", "c"}


def test_it_waits_for_the_folder_of_a_proxy_that_is_stopping(tmp_path: Path) -> None:
    arguments = f"--port={free_port()}", str(free_port())
    proxy = Proxy(tmp_path, "proxy", *arguments)
    proxy.start()
    proxy.wait_ready()
    assert proxy.terminate() == 0

    (lock_file,) = proxy.state_home.glob("meshlb/*/in-use")
    again = Proxy(tmp_path, "again", *arguments)
    with lock_file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)  # A proxy holds this lock while it drains.
        again.start()
        time.sleep(PREDECESSOR_WAIT_S - 1)
    again.wait_ready()
    assert "cannot use a state folder" not in again.output()
    assert not list(again.temporary.glob("*/cookie.secret"))


def test_it_starts_with_a_damaged_store(tmp_path: Path) -> None:
    arguments = f"--port={free_port()}", str(free_port())
    proxy = Proxy(tmp_path, "proxy", *arguments)
    proxy.start()
    proxy.wait_ready()
    assert proxy.terminate() == 0

    (folder,) = proxy.state_home.glob("meshlb/*")
    secret = (folder / "cookie.secret").read_bytes()
    (folder / "data.mdb").write_bytes(b"x" * 16_384)
    again = Proxy(tmp_path, "again", *arguments)
    again.start()
    again.wait_ready()
    assert (folder / "cookie.secret").read_bytes() == secret


def test_it_says_if_it_has_no_state_folder(tmp_path: Path) -> None:
    proxy = Proxy(tmp_path, "proxy", str(free_port()))
    proxy.state_home.touch()
    proxy.start()
    proxy.wait_ready()
    assert f"a restart moves its clients: {proxy.state_home}" in proxy.output()


def test_a_server_that_is_not_up_yet_is_named_and_served_later(tmp_path: Path) -> None:
    late = python_backend("plain", "late", tmp_path)
    proxy = Proxy(tmp_path, "proxy", *named(late))
    proxy.start()
    proxy.wait_ready()
    assert f"localhost:{late.port}  not up yet (connection refused)" in proxy.output()
    assert_unavailable(proxy.port)
    start([late])
    wait_until(lambda: "backend is up" in proxy.output(), "the log says that the server is up")
    assert backend_of(browser(), proxy.port) == "late"


def test_a_client_of_two_proxies_on_one_machine_keeps_its_server_at_both(tmp_path: Path) -> None:
    backends = [python_backend("plain", name, tmp_path) for name in ("a", "b", "c", "d")]
    start(backends)
    proxies = [
        Proxy(tmp_path, "first", *named(*backends[:2])),
        Proxy(tmp_path, "second", *named(*backends[2:])),
    ]
    for proxy in proxies:
        proxy.start()
    for proxy in proxies:
        proxy.wait_ready()
    client = browser()
    met = [[backend_of(client, proxy.port) for proxy in proxies] for _ in range(4)]
    assert met == [met[0]] * 4


@pytest.mark.parametrize(
    ("wrapper", "ends"),
    [(("env", "--default-signal=HUP"), True), (("nohup",), False)],  # The tests may run in nohup.
    ids=["plain", "nohup"],
)
def test_a_closed_terminal_ends_it_unless_nohup_was_asked_for(
    tmp_path: Path, wrapper: Sequence[str], ends: bool
) -> None:
    proxy = Proxy(tmp_path, "proxy", str(free_port()))
    proxy.start_by(*wrapper)
    proxy.start()
    proxy.wait_ready()
    proxy.signal(signal.SIGHUP)
    if ends:
        assert proxy.wait() == 0, proxy.output()
        assert list(proxy.temporary.iterdir()) == []
    else:
        assert_unavailable(proxy.port)
        assert proxy.terminate() == 0


@pytest.mark.parametrize("first", ["::1", "127.0.0.1"])
def test_a_name_with_two_addresses_leads_to_the_one_where_the_server_listens(
    tmp_path: Path, first: str
) -> None:
    backend = python_backend("plain", "a", tmp_path)
    start([backend])
    proxy = Proxy(tmp_path, "proxy", f"app.test:{backend.port}")
    Hosts(tmp_path, "app.test", sorted(["::1", "127.0.0.1"], key=first.__ne__)).show(proxy)
    proxy.start()
    proxy.wait_ready()
    assert f"app.test:{backend.port}  up\n" in proxy.output()
    assert {backend_of(browser(), proxy.port) for _ in range(8)} == {"a"}


def test_a_port_that_is_taken_is_refused_in_one_line(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        proxy = Proxy(tmp_path, "proxy", str(free_port()), f"--port={port}")
        proxy.start()
        assert proxy.wait() == 1
    (line,) = proxy.output().splitlines()
    assert f"127.0.0.1:{port}: the address is in use" in line
    assert "Without --port" in line


def test_a_port_for_root_is_refused_with_what_to_do(tmp_path: Path) -> None:
    allowed = int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text())
    if os.geteuid() == 0 or allowed <= 1:
        pytest.skip("this user may use every port")
    proxy = Proxy(tmp_path, "proxy", str(free_port()), "--port=1")
    proxy.start()
    assert proxy.wait() == 1
    (line,) = proxy.output().splitlines()
    assert "Without --port" in line


def test_the_printed_file_runs_as_a_node(tmp_path: Path) -> None:
    backend = python_backend("plain", "a", tmp_path)
    start([backend])
    port = free_port()
    printing = Proxy(tmp_path, "node.toml", *named(backend), f"--port={port}", "--print-config")
    printing.start()
    assert printing.wait() == 0, printing.output()
    with printing.log.open("a") as file:
        file.write(f'[admin]\nbind = "127.0.0.1:{free_port()}"\n')
    argv = [PYTHON, "-m", "meshlb", "run", str(printing.log)]
    node = Child("node", argv, tmp_path / "node.log")
    node.start()
    wait_until(lambda: accepts(port), "the node accepts clients")
    assert backend_of(browser(), port) == "a"
