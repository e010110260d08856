"""No event loop waits for a disk while clients are served, but for the calls in `ALLOWED`."""

import asyncio
import http.client
import os
import signal
import time
from collections.abc import Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from fnmatch import fnmatch
from pathlib import Path

import pytest

from meshlb.store.files import overrides_file
from meshlb.wire.seal import cluster_label
from tests.fakes.certificates import DAY, Authority, unverified
from tests.fakes.passwords import HASH
from tests.fakes.webhook_receiver import receiving
from tests.peers.config.pushed_cluster import own_part
from tests.peers.conftest import StartBackends
from tests.peers.harness.authority import Pebble
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import command, meshlb
from tests.peers.harness.disk import DiskCall, WatchedDisk
from tests.peers.harness.ingress_nodes import IngressNodes, pools
from tests.peers.harness.kubernetes import Cluster
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.network import Network
from tests.peers.harness.operating import rename_onto
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgraded
from tests.peers.harness.workloads import App, host_of, namespace, site, tls_secret
from tests.peers.tls.acme_nodes import tables as acme_tables
from tests.peers.tls.acme_nodes import wait_issued

READING = "*open* *stat* read close"

ALLOWED = {
    # The stores' unflushed commits, which have to precede the messages that tell of them.
    "store/journal.py:write": "pwrite*",
    # Once for each copy of a peer's table, which is adopted only if the disk has just been fast.
    "pins/lmdb_pins.py:activate_copy": "pwrite* writev fdatasync",
    "pins/lmdb_pins.py:drop_replaced": "pwrite* writev fdatasync",
    # A worker reads what the main process has just written, so the kernel has it in its cache.
    "store/journal.py:read": "pread*",
    # It has RWF_NOWAIT.
    "buffers/spool.py:_read_cached": "preadv*v2",
    # The program itself, once for each module, like the pages of the interpreter.
    "<frozen importlib._bootstrap>:_find_and_load": "*",
    "files/kept_imports.py:package_file": "pread*",
    "files/kept_imports.py:find_spec": "*stat* pread*",
    # Small files of the system in /etc, which stay in the kernel's cache.
    "dns/service_records.py:_read_resolv_conf": READING,
    "dns/hosts_file.py:in_hosts_file": READING,
    "admin/callers.py:_describe_user": READING,
    # Once for each Secret, in a callback of OpenSSL that cannot wait. Thousands are never needed.
    "tls/to_clients.py:_load_site_certificate": READING,
    # Once for a namespace that a reload adds: its pods are needed in the same step.
    "kubernetes/mirror.py:_load": READING,
}
"""A function among the callers, and patterns for the calls that it may make."""

AT_START_OR_END = {
    "lifecycle/process.py:run",  # It opens and closes the stores, also for an upgrade.
    "store/disk_queue.py:submit",
    "disk/upkeep.py:maintain_pin_store",
    "workers/worker.py:__init__",
    "pins/reading.py:close",
    "logs/access_log.py:close",
    "monitoring/history_files.py:write",
    "values/shared_clock.py:run",
    "store/handoff_file.py:leave",
}
"""Callers that use the disk before a process accepts clients, or after it has ceased to."""

COMMON = """
[node]
own_file = "own.toml"
shutdown_timeout = "5s"
watch_certificates = true
[cluster]
name = "test"
join = {join}
secrets = ["{secret}"]
[webhook]
url = "{webhook}"
authorization_file = "../token"
delay = "1s"
[[listener]]
name = "web"
pool = "app"
tls = {{ cert = "../site.pem", key = "../site.pem" }}
access_log = "access.log"
error_pages = {{ "404" = "missing.html" }}
routes = [
    {{ path = "/files", files = "../files", strip_prefix = "/files" }},
    {{ path = "/private", pool = "app", users_file = "../users" }},
    {{ path = "/secure", pool = "secure" }},
]
[[listener]]
name = "out"
protocol = "forward"
allow = ["localhost:{port}"]
users_file = "../users"
[pool.app]
balance = "round-robin"
sticky = [{{ by = "header", name = "X-Session" }}]
buffer_requests = true
buffer_responses = true
backend = [{{ name = "s1", address = "127.0.0.1:{port}" }},
           {{ name = "s2", address = "localhost:{port}" }}]
[pool.secure]
protocol = "h2"
health = {{ path = "/", scheme = "https" }}
tls = {{ ca = "{ca}", server_name = "localhost" }}
backend = [{{ name = "itself", address = "127.0.0.1:{tls_port}" }}]
"""

OWN = """
[[listener]]
name = "out"
bind = "127.0.0.1:{port}"
[redis]
bind = "{redis}"
access_log = "redis.log"
password_file = "password"
"""

LARGE_BYTES = 8 << 20
PAGES = "/ /metrics /v1/findings /v1/events /v1/traffic /v1/listeners /v1/pins /v1/keys"


def is_allowed(call: DiskCall) -> bool:
    in_thread = any("threading.py:" in frame for frame in call.frames)
    if not in_thread and "_core/_run.py:unrolled_run" not in call.frames:
        return True  # This process has no event loop, or not yet.
    patterns = " ".join(ALLOWED.get(frame, "") for frame in call.frames).split()
    return any(fnmatch(call.name, pattern) for pattern in patterns)


def check_calls(disk: WatchedDisk, but: Set[str] = AT_START_OR_END) -> None:
    calls = disk.calls()
    seen = (each for each in calls if "_core/_run.py:unrolled_run" in each.frames)
    assert any("data.mdb" in each.path or "journal" in each.path for each in seen), (
        "not even the store's calls are noted"
    )
    found = {it.frames[:12]: it for it in calls if not is_allowed(it) and but.isdisjoint(it.frames)}
    lines = (f"{each.name} {each.path} in {' < '.join(by)}" for by, each in found.items())
    if found:
        pytest.fail("event loops wait for a disk:\n" + "\n".join(sorted(lines)))


def request(node: Node, target: str, body: bytes | None = None) -> int:
    context = unverified()
    client = http.client.HTTPSConnection(*node.door, context=context, timeout=PATIENCE_S)
    fields = {"X-Session": os.urandom(8).hex(), "Authorization": "Basic Ym9iOng="}
    with closing(client):
        client.request("GET" if body is None else "POST", target, body, fields)
        response = client.getresponse()
        response.read()
        return response.status


def order(node: Node, *words: str, given: str = "") -> None:
    """Give a command until all nodes have confirmed it in time."""

    def is_confirmed() -> bool:
        done = meshlb(node, *words, given=given)
        print(done)
        return done.returncode == 0

    wait_until(is_confirmed, f"meshlb {words} succeeds")


def renew(authority: Authority) -> None:
    files = authority.sign("localhost", ends=90 * DAY)
    rename_onto(authority.directory / "site.pem", files.cert.read_bytes() + files.key.read_bytes())


def configure(folder: Path, authority: Authority, port: int, webhook: str) -> Mesh:
    """Return two nodes with every kind of file; the first has a worker."""
    renew(authority)
    (folder / "files").mkdir()
    (folder / "files/large").write_bytes(bytes(LARGE_BYTES))
    (folder / "files/index.html").write_text("small")
    (folder / "users").write_text(f"bob:{HASH}\n")
    (folder / "token").write_text("Bearer 123")
    mesh = Mesh(folder, Plan(secret=new_secret(), redis_port=free_port()), size=2)
    join = [node.cluster_address for node in mesh.nodes]
    places = {"port": port, "tls_port": mesh.nodes[0].port, "webhook": webhook, "ca": authority.ca}
    for workers, node in zip((1, 0), mesh.nodes, strict=True):
        node.config.write_text(COMMON.format(join=join, secret=mesh.plan.secret, **places))
        own = own_part(node).replace("[cluster]", f"workers = {workers}\n[cluster]")
        own += OWN.format(port=free_port(), redis=f"{node.redis_host}:{mesh.plan.redis_port}")
        (node.folder / "own.toml").write_text(own)
        (node.folder / "missing.html").write_text("missing")
        (node.folder / "password").write_text("hush")
    return mesh


def visit(mesh: Mesh) -> None:
    expected = {"/": 200, "/files/": 200, "/files/large": 200, "/files/no": 404, "/private": 401}
    for node in mesh.nodes:
        assert {target: request(node, target) for target in expected} == expected
        assert request(node, f"/large?size={LARGE_BYTES}") == 200
        assert request(node, "/digest", bytes(LARGE_BYTES)) == 200
        with mesh.redis(node) as client:
            client.get_connection_kwargs()["password"] = "hush"
            assert client.eval("return redis.call('incr', KEYS[1])", 1, "visits")
        for page in PAGES.split():
            assert node.ask(page)[0] == 200, page


def operate(mesh: Mesh, authority: Authority) -> None:
    first, second = mesh.nodes
    for words in ("drain s1", "ready s1", "weight s1 3", "mute disk --for 1h", "webhook test"):
        order(first, *words.split())
    order(first, "reload")
    assert first.name in meshlb(first, "status").stdout
    assert command("doctor", str(first.config)).stdout
    assert first.ask(f"/v1/invitation?until={int(time.time()) + 600}")[0] == 200
    renew(authority)
    for node in mesh.nodes:
        wait_until(lambda at=node: "certificate files applied" in at.output(), "the renewal")
    (folder := authority.directory / "pushed").mkdir()
    (folder / "missing.html").write_text("gone")
    (folder / "node.toml").write_text(first.config.read_text().replace('"5s"', '"6s"'))
    order(second, "push", str(folder / "node.toml"), "--force")
    order(first, "keys", "install", "-", given=new_secret())
    old, new = (key["id"] for key in first.ask("/v1/keys")[1]["keys"])
    order(second, "keys", "use", new)
    order(first, "keys", "remove", old, "--force")
    order(first, "keys", "rotate", "redis-password")


def hang(mesh: Mesh, disk: WatchedDisk) -> None:
    """Give orders while both disks hang, and stop a node before they are written."""
    first, second = mesh.nodes
    saved = overrides_file(second.folder / "state", cluster_label("test"))
    before = saved.load()
    with disk, ThreadPoolExecutor() as operators:
        operators.submit(meshlb, first, "drain", "s2")
        step = second.ask("/v1/keys", method="POST", body={"secret": new_secret()})[1]
        assert not step["acknowledged"]
        for node in mesh.nodes:
            wait_until(lambda at=node: pools(at)["app"]["s2"] == "draining", "s2 drains")
            assert [request(node, "/") for _ in range(3)] == [200] * 3
            assert [node.ask(page)[0] for page in ("/v1/status", "/metrics")] == [200] * 2
        assert saved.load() == before
        os.kill(second.pid, signal.SIGTERM)
        wait_until(lambda: first.members()[second.name] != "alive", "the second node leaves")
    assert second.wait() == 0
    assert saved.load() != before
    mesh.start_again([second])
    wait_until(lambda: step["id"] in str(first.ask("/v1/keys")), "the saved secret spreads")


def test_no_event_loop_waits_for_a_disk(start_backends: StartBackends, tmp_path: Path) -> None:
    disk, authority = WatchedDisk(tmp_path / "disk"), Authority(tmp_path)
    with receiving() as (webhook, _):
        mesh = configure(tmp_path, authority, start_backends("plain", 1)[0].port, webhook)
        for node in mesh.nodes:
            disk.use(node)
        mesh.start()
        disk.begin()
        mesh.wait_for_votes()
        visit(mesh)
        operate(mesh, authority)
        check_calls(disk, but=set())
        hang(mesh, disk)
        asyncio.run(upgraded(mesh.nodes[0]))
        check_calls(disk)


def test_no_loop_waits_while_a_certificate_is_issued(tmp_path: Path) -> None:
    disk, pebble = WatchedDisk(tmp_path / "disk"), Pebble(tmp_path / "pebble", ["127.0.0.1"])
    pebble.start()
    tables = acme_tables(pebble, 'challenge = "tls-alpn-01"')
    mesh = Mesh(tmp_path, Plan(tables=tables, secret=new_secret()), size=1)
    disk.use(mesh.nodes[0])
    disk.begin()
    mesh.start()
    wait_issued(mesh, pebble)
    assert mesh.nodes[0].terminate() == 0
    check_calls(disk)


def test_no_loop_waits_while_a_floating_address_moves(tmp_path: Path) -> None:
    disk = WatchedDisk(tmp_path / "disk")
    with Network() as network:
        hosts = [network.host(), network.host()]
        address = f"{hosts[0].address.rpartition('.')[0]}.200"
        tables = '[[listener]]\nname = "web"\nbind = "0.0.0.0:80"\nroutes = [{ refuse = 403 }]'
        plan = Plan(tables=lambda _: tables, secret=new_secret(), addresses=[f"{address}/24"])
        mesh = Mesh(tmp_path, plan, places=hosts)
        for node in mesh.nodes:
            disk.use(node)
        mesh.start()
        disk.begin()

        def holders() -> list[Node]:
            running = [node for node in mesh.nodes if node.is_running]
            return [
                n for n in running if address in Path(f"/proc/{n.pid}/net/fib_trie").read_text()
            ]

        for _ in mesh.nodes:
            wait_until(lambda: bool(holders()), "a node holds the address")
            assert holders()[0].terminate() == 0
    check_calls(disk)


def test_no_loop_waits_while_objects_of_kubernetes_are_saved(
    cluster: Cluster, tmp_path: Path
) -> None:
    disk, nodes = WatchedDisk(tmp_path / "disk"), IngressNodes(cluster, size=1)
    (node,) = nodes.nodes
    disk.use(node)
    nodes.start()
    disk.begin()
    cluster.create(namespace("shop"), tls_secret("shop/web", cluster.authority))
    App(cluster, "shop/app")
    cluster.create(site("shop/web", "app", tls=True))
    nodes.wait_for(200, host_of("shop/web"), tls=True)
    copies = node.folder / "state/kubernetes"
    wait_until(lambda: any(copies.glob("*ingresses*")), "the objects are saved")
    order(node, "reload")
    assert node.terminate() == 0
    check_calls(disk)
