"""What clients notice of upgrades, next to HAProxy's reload and nginx's binary upgrade.

    --proxies meshlb,haproxy,nginx --nodes N --workers N --rounds N
    --websockets N --streams N --megabytes N    how many clients; the size of a download
    --program FOLDER                            a folder with another `meshlb`, to compare
    --memory 1                                  only measure an earlier process with 100 WebSockets

All nodes are upgraded one after the other, round after round, while clients stay connected by TLS.
Half of the WebSockets, event streams, downloads and requests use HTTP/2; nginx has no WebSockets by
HTTP/2, and gets all of them by HTTP/1.1. Only meshlb serves Redis clients.
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

from redis import RedisError

from tests.bench import curves
from tests.bench.frame import chosen
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, tool
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.lasting import GrpcChat, LastingSite, clients_of, earlier
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import is_there, upgraded

NEEDS_INSTALLED_RIVALS = True
"""Both execute their own file again, which those of another release cannot do."""

ASKERS = 6
"""The clients of each version of HTTP that send requests all the time."""

HAPROXY = """
global
    nbthread {workers}
    maxconn 2000
    stats socket {folder}/admin level admin expose-fd listeners
defaults
    mode http
    timeout connect 1m
    timeout client 1h
    timeout server 1h
frontend web
    bind 127.0.0.1:{port} ssl crt {folder}/both.pem alpn h2,http/1.1
    use_backend rpc if {{ path_beg /test.Rpc/ }}
    default_backend app
backend app
    server s1 127.0.0.1:{app}
backend rpc
    server g1 127.0.0.1:{rpc} proto h2
"""

NGINX = """
worker_processes {workers}; pid {folder}/pid; error_log {folder}/log; {user}
events {{ worker_connections 4000; }}
http {{
    access_log off; keepalive_requests 100000000; proxy_max_temp_file_size 0;
    client_body_temp_path {folder}/t; proxy_temp_path {folder}/t; fastcgi_temp_path {folder}/t;
    uwsgi_temp_path {folder}/t; scgi_temp_path {folder}/t;
    proxy_read_timeout 1h; grpc_read_timeout 1h; client_body_timeout 1h; send_timeout 1h;
    server {{
        listen 127.0.0.1:{port} ssl http2;
        ssl_certificate {cert}; ssl_certificate_key {key};
        location /test.Rpc/ {{ grpc_pass grpc://127.0.0.1:{rpc}; }}
        location / {{
            proxy_pass http://127.0.0.1:{app}; proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
        }}
    }}
}}
"""


class Proxy(NamedTuple):
    """One node of any kind."""

    port: int
    upgrade: Callable[[], object]


def _places(site: LastingSite, folder: Path, workers: int) -> dict[str, Any]:
    assert site.grpc is not None
    folder.mkdir()
    ports = {"port": free_port(), "app": site.backend.port, "rpc": site.grpc.port}
    return {"folder": folder, "workers": workers or 1, **ports}


@contextmanager
def haproxy(site: LastingSite, folder: Path, workers: int) -> Iterator[Proxy]:
    places, config = _places(site, folder, workers), folder / "config"
    (folder / "both.pem").write_bytes(site.files.cert.read_bytes() + site.files.key.read_bytes())
    config.write_text(HAPROXY.format(**places))
    master = Backend("haproxy", [tool("haproxy"), "-W", "-f", str(config)], folder, places["port"])
    backends.start([master])

    def reload() -> None:
        loaded = master.output().count("Loading success")
        master.signal(signal.SIGUSR2)
        wait_until(lambda: master.output().count("Loading success") > loaded, "it has reloaded")

    try:
        yield Proxy(master.port, reload)
    finally:
        master.terminate()


@contextmanager
def nginx(site: LastingSite, folder: Path, workers: int) -> Iterator[Proxy]:
    places, config, pid_file = _places(site, folder, workers), folder / "config", folder / "pid"
    user = "" if os.geteuid() else "user root;"
    config.write_text(NGINX.format(**places, user=user, cert=site.files.cert, key=site.files.key))
    argv = [tool("nginx"), "-e", "stderr", "-p", str(folder), "-c", str(config)]
    Backend("nginx", argv, folder, places["port"]).start()  # Only a daemon can be upgraded.
    masters: list[int] = []

    def has_new_master() -> bool:
        try:
            pid = int(pid_file.read_text())
        except OSError, ValueError:
            return False
        is_new = pid not in masters
        masters.extend([pid] * is_new)
        return is_new

    def upgrade() -> None:
        os.kill(masters[-1], signal.SIGUSR2)
        wait_until(has_new_master, "the new nginx runs")
        os.kill(masters[-2], signal.SIGQUIT)

    def upgrade_or_reload() -> None:
        # It refuses a binary upgrade while the previous master waits for its last client.
        if len(masters) > 1 and is_there(masters[-2]):
            os.kill(masters[-1], signal.SIGHUP)
        else:
            upgrade()

    wait_until(has_new_master, "nginx runs")
    try:
        yield Proxy(places["port"], upgrade_or_reload)
    finally:
        for pid in filter(is_there, masters):
            os.kill(pid, signal.SIGTERM)


@contextmanager
def meshlb(
    site: LastingSite, folder: Path, *, nodes: int, workers: int, program: str
) -> Iterator[Mesh]:
    plan = Plan(tables=site.tables, secret=new_secret(), workers=workers, redis_port=free_port())
    mesh = Mesh(folder, plan, size=nodes)
    for node in mesh.nodes:
        node.cwd = Path(program) if program else node.cwd
    try:
        mesh.start()
        mesh.wait_for_votes()
        yield mesh
    finally:
        for node in mesh.nodes:
            node.terminate()


@contextmanager
def redis_clients(mesh: Mesh, count: int, cut: dict[str, str]) -> Iterator[None]:
    """Subscribers and clients in BLPOP, none of which connects again; `cut` gets the result."""

    def wait(number: int, *command: str) -> Any:
        client = mesh.redis(mesh.nodes[number % len(mesh.nodes)], answer_s_max=20 * PATIENCE_S)
        connection = client.connection_pool.make_connection()
        connection.send_command(*command)
        return connection

    def gets(connection: Any) -> bool:
        try:
            return "last" in str(connection.read_response(push_request=True))
        except RedisError:
            return False
        finally:
            connection.disconnect()

    waiting = {
        "Redis subscribers": [wait(n, "SUBSCRIBE", "news") for n in range(count)],
        "Redis clients in BLPOP": [wait(n, "BLPOP", f"jobs-{n}", "0") for n in range(count)],
    }
    for connection in waiting["Redis subscribers"]:
        connection.read_response(push_request=True)
    yield
    with mesh.redis(mesh.nodes[0]) as client, ThreadPoolExecutor() as threads:
        client.publish("news", "last")
        for number in range(count):
            client.rpush(f"jobs-{number}", "last")
        for name, connections in waiting.items():
            cut[name] = f"{count - sum(threads.map(gets, connections))} of {count} cut"


def measure(
    site: LastingSite,
    proxies: Sequence[Proxy],
    kinds: Sequence[str],
    *,
    rounds: int,
    megabytes: int,
) -> dict[str, str]:
    """Upgrade all `proxies` while clients of these `kinds` use them; return what they noticed."""
    ports = [proxy.port for proxy in proxies]
    plan = list(zip([kind for kind in kinds if kind != "grpc"], cycle(ports)))
    with ExitStack() as stack:
        clients = stack.enter_context(clients_of(site, plan, size_bytes=megabytes * 1_000_000))
        calls = [GrpcChat(site, ports[n % len(ports)]) for n in range(kinds.count("grpc"))]
        assert all(stack.enter_context(closing(call)).goes_on() for call in calls)
        for proxy in [*proxies] * rounds:
            proxy.upgrade()
            time.sleep(1)
        clients.faults()
        waits = {each["name"]: each["waitMs"] for each in clients.seen}
        found = {"gRPC streams": f"{sum(not c.goes_on() for c in calls)} of {len(calls)} cut"}
        clients.end()
    for kind in dict.fromkeys(kind for kind, _ in plan):
        seen = [each for each in clients.seen if each["kind"] == kind]
        faults = [fault for each in seen for fault in [each["cut"], *each["failed"]] if fault]
        found[kind] = f"{len(faults)} of {len(seen)} cut"
        if kind.startswith("requests"):
            found[kind] = (
                f"{len(faults)} of {sum(each['progress'] for each in seen)} failed,"
                f" {sum(each['repeated'] for each in seen)} refused and repeated,"
                f" longest wait {max(waits[each['name']] for each in seen):.0f} ms"
            )
        found[kind] += f" {sorted(set(faults))[:3]}" if faults else ""
    return found


def memory_of(pid: int) -> str:
    """The resident memory of a process, and the part of it that is not the files of programs."""
    lines = Path(f"/proc/{pid}/smaps").read_text().splitlines()
    sizes = {
        name: sum(int(line.split()[1]) for line in lines if line.startswith(f"{name}:")) * 1024
        for name in ("Rss", "Pss", "Anonymous")
    }
    return ", ".join(f"{name} {size_bytes / 1e6:.1f} MB" for name, size_bytes in sizes.items())


def measure_memory(site: LastingSite, mesh: Mesh) -> None:
    (node,) = mesh.nodes
    with clients_of(site, [("websocket1", node.port)] * 100 * max(1, mesh.plan.workers)) as clients:
        asyncio.run(upgraded(node))
        wait_until(lambda: 0 not in earlier(node), "the handover is complete")
        time.sleep(3)
        for pid, connections in earlier(node).items():
            print(f"{connections} WebSockets: {memory_of(pid)}")
        assert clients.end() == {}


def bench(
    root: Path,
    proxies: str = "",
    nodes: int = 3,
    workers: int = 2,
    rounds: int = 5,
    websockets: int = 300,
    streams: int = 30,
    megabytes: int = 100,
    program: str = "",
    memory: int = 0,
) -> None:
    curves.announce()
    site = LastingSite(root / "site", has_grpc=not memory)
    if memory:
        with meshlb(site, root, nodes=1, workers=workers, program=program) as mesh:
            measure_memory(site, mesh)
        return
    for name, start in chosen(
        proxies, {"meshlb": None, "haproxy": haproxy, "nginx": nginx}
    ).items():
        halves = {"websocket": websockets, "events": streams, "download": streams}
        halves["requests"] = 2 * ASKERS
        kinds = [f"{kind}{v}" for kind, n in halves.items() for v in (1, 2) for _ in range(n // 2)]
        kinds += ["grpc"] * streams
        found: dict[str, str] = {}
        with ExitStack() as stack:
            if start is None:
                made = meshlb(site, root, nodes=nodes, workers=workers, program=program)
                mesh = stack.enter_context(made)
                stack.enter_context(redis_clients(mesh, streams, found))
                ones = [Proxy(n.port, lambda n=n: asyncio.run(upgraded(n))) for n in mesh.nodes]
            else:
                folders = [root / f"{name}-{number}" for number in range(nodes)]
                ones = [stack.enter_context(start(site, each, workers)) for each in folders]
            if name == "nginx":
                kinds = ["websocket1" if kind == "websocket2" else kind for kind in kinds]
            found |= measure(site, ones, kinds, rounds=rounds, megabytes=megabytes)
        for row, result in found.items():
            print(f"{name:8} {row:24} {result}", flush=True)
