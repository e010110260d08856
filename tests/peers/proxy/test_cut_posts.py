"""Real clients send a POST once, although a real node cuts it and a repetition would succeed.

Chromium is in `tests/browser/test_cut_requests.py`.
"""

import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import requests

from tests.fakes.certificates import Authority
from tests.fakes.slow_shop import Shop, open_shop
from tests.peers.conftest import StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, require, tool
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgrade

PROGRAMS = Path(__file__).parents[1] / "posting_clients"
OKHTTP = [Path("/usr/share/java/okhttp.jar"), Path("/usr/share/java/okio.jar")]
USES = ("new", "reused")
JAVA_CLIENTS = ("urlconnection", "httpclient", "okhttp")

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
pool = "app"
http2 = true
{listener}

[pool.app]
backend = [
    {{ name = "s1", address = "127.0.0.1:{shop}" }},
    {{ name = "s2", address = "127.0.0.1:{shop}", backup = true }},
]
"""

NGINX = """
    upstream nodes {{ server 127.0.0.1:{node}; server 127.0.0.1:{node}; keepalive 8; }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://nodes; proxy_http_version 1.1; proxy_set_header Connection "";
        }}
    }}
"""

HAPROXY = """
listen web
    mode http
    bind 127.0.0.1:{port}
    timeout connect 1m
    timeout client 5m
    timeout server 5m
    option redispatch
    server first 127.0.0.1:{node} {protocol}
    server second 127.0.0.1:{node} {protocol}
"""


@pytest.fixture
def shop() -> Iterator[Shop]:
    with open_shop() as opened:
        yield opened


@pytest.fixture(scope="module")
def java(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the start of a command that runs the compiled `Post.java`."""
    require("java", "javac", "keytool")
    if not all(jar.exists() for jar in OKHTTP):
        pytest.skip("libokhttp-java is not installed")
    folder = tmp_path_factory.mktemp("classes")
    class_path = ["--class-path", ":".join(map(str, [folder, *OKHTTP]))]
    subprocess.run(["javac", *class_path, "-d", folder, PROGRAMS / "Post.java"], check=True)
    return ["java", "-XX:TieredStopAtLevel=1", *class_path]


def start_before(shop: Shop, start_node: StartNode, listener: str = "", **options: object) -> Node:
    def tables(node: Node) -> str:
        return TABLES.format(port=node.port, shop=shop.server_port, listener=listener)

    return start_node(tables=tables, **options)


def start_front(front: str, node: Node, folder: Path) -> int:
    """Start nginx or HAProxy in front of the node, and return its port."""
    port = free_port()
    if front == "nginx":
        proxy = backends.nginx_with(NGINX.format(node=node.port, port=port), front, folder, port)
    else:
        require("haproxy")
        protocol = "proto h2" if front == "haproxy-h2" else ""
        config = folder / "haproxy.cfg"
        config.write_text(HAPROXY.format(node=node.port, port=port, protocol=protocol))
        proxy = Backend(front, [tool("haproxy"), "-db", "-f", str(config)], folder, port)
    backends.start([proxy])
    return port


def cut_backend(node: Node) -> None:
    words = ("--timeout", "0s", "--move", "100ms", "--cut-after", "100ms")
    drained = meshlb(node, "drain", "s1", *words)
    assert drained.returncode == 0, drained


def stop(node: Node) -> None:
    os.kill(node.status()["pid"], signal.SIGTERM)  # An upgrade changes the pid.


def post_with_requests(site: str, path: str, ca: Path | None = None) -> str:
    with requests.Session() as session:
        session.trust_env = False
        session.verify = str(ca) if ca else True
        if path.endswith("reused"):
            session.post(f"{site}/cart", "pay", timeout=PATIENCE_S)
        return str(session.post(site + path, "pay", timeout=PATIENCE_S).status_code)


def post_with_curl(site: str, path: str, *options: str) -> str:
    """Return the status of each attempt."""
    common = ["--silent", "--insecure", "--noproxy", "*", "--output", os.devnull, *options]
    first = [*common, f"{site}/cart", "--next"] if path.endswith("reused") else []
    slow = ["--fail", "--retry", "2", "--data", "pay", "--write-out", "%{http_code}", site + path]
    argv = ["curl", *first, *common, *slow]
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


def post_with_node(site: str, path: str, ca: Path) -> str:
    argv = ["node", str(PROGRAMS / "post.mjs"), site, path]
    env = {**os.environ, "NODE_EXTRA_CA_CERTS": str(ca)}
    return subprocess.run(argv, env=env, capture_output=True, text=True, check=False).stdout.strip()


def java_trust(ca: Path) -> list[str]:
    """Return the options with which Java trusts `ca`."""
    store = ca.with_name("trusted.p12")
    words = ["-importcert", "-noprompt", "-file", ca, "-keystore", store, "-storepass", "public"]
    subprocess.run(["keytool", *words], capture_output=True, check=True)
    return [f"-Djavax.net.ssl.trustStore={store}", "-Djavax.net.ssl.trustStorePassword=public"]


@pytest.mark.parametrize("front", ["plain", "tls", "nginx", "haproxy", "haproxy-h2"])
def test_every_client_gets_520_and_sends_its_post_once(
    start_node: StartNode, shop: Shop, java: list[str], tmp_path: Path, front: str
) -> None:
    """Over TLS, curl, OkHttp and Java's HttpClient speak HTTP/2."""
    require("curl", "node")
    authority = Authority(tmp_path)
    if front == "tls":
        files = authority.sign("localhost", names=("localhost",))
        tls = f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}'
        node = start_before(shop, start_node, tls)
        site = f"https://localhost:{node.port}"
        java = [*java, *java_trust(authority.ca)]
    else:
        node = start_before(shop, start_node)
        port = node.port if front == "plain" else start_front(front, node, tmp_path)
        site = f"http://localhost:{port}"

    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(6))
        stack.callback(shop.is_over.set)
        jvm = stack.enter_context(
            subprocess.Popen(
                [*java, "Post", site], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
            )
        )
        stack.callback(jvm.kill)
        running = {}
        paths = []
        for use in USES:
            for name, post, more in (
                ("curl", post_with_curl, ()),
                ("requests", post_with_requests, (authority.ca,)),
                ("node", post_with_node, (authority.ca,)),
            ):
                path = f"/slow-{name}-{use}"
                running[path] = threads.submit(post, site, path, *more)
            paths.extend(f"/slow-{name}-{use}" for name in JAVA_CLIENTS)
            wait_until(lambda: {*paths, *running} <= {*shop.seen}, "the backend has the orders")
            jvm.stdin.write(b"\n")

        cut_backend(node)
        statuses = {path: each.result() for path, each in running.items()}
        statuses.update(jvm.stdout.readline().decode().strip().split(" ", 1) for _ in paths)
    assert {path: (status, shop.seen[path]) for path, status in statuses.items()} == dict.fromkeys(
        [*running, *paths], ("520", 1)
    )


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("is_upgraded", [False, True], ids=["current", "upgraded"])
@pytest.mark.parametrize("cut", [cut_backend, stop], ids=["cut-after", "stop"])
def test_every_process_of_a_node_answers_the_posts_that_it_cuts(
    start_node: StartNode, shop: Shop, cut, is_upgraded: bool, workers: int
) -> None:
    require("curl")
    node = start_before(shop, start_node, workers=workers, shutdown_timeout="3s")
    site = f"http://127.0.0.1:{node.port}"
    options = {
        f"/slow-{number}": ["--http2-prior-knowledge"] if number % 2 else [] for number in range(8)
    }
    with ThreadPoolExecutor(len(options)) as threads:
        running = [threads.submit(post_with_curl, site, path, *options[path]) for path in options]
        wait_until(lambda: {*options} <= {*shop.seen}, "the backend has the orders")
        if is_upgraded:
            upgrade(node)
        cut(node)
        assert [each.result() for each in running] == ["520"] * len(options)
    assert [shop.seen[path] for path in options] == [1] * len(options)


@pytest.mark.parametrize("workers", [0, 2])
def test_a_stop_without_a_drain_still_answers_the_posts_that_it_cuts(
    start_node: StartNode, shop: Shop, workers: int
) -> None:
    require("curl")
    node = start_before(shop, start_node, workers=workers, shutdown_timeout="0s")
    paths = [f"/slow-{number}" for number in range(4)]
    with ThreadPoolExecutor(len(paths)) as threads:
        site = f"http://127.0.0.1:{node.port}"
        running = [threads.submit(post_with_curl, site, path) for path in paths]
        wait_until(lambda: {*paths} <= {*shop.seen}, "the backend has the orders")
        stop(node)
        assert [each.result() for each in running] == ["520"] * len(paths)
