"""The tiers of `session_tiers`, with many sessions from their start."""

import base64
import json
import os
import resource
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.bench.filled import SECRET, TTL_S, cache_by_pages, filled_mesh, key_of, value_of
from tests.bench.frame import ending
from tests.bench.session_tiers import RIVALS, Tier
from tests.bench.usage import running_s, written_bytes
from tests.peers.harness.backends import Backend, accepts, require
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.kubernetes import PROGRAMS
from tests.peers.harness.ports import free_port
from tests.peers.harness.writers import redis_client

PATIENCE_S = 1_800
BATCH = 128
"""The most operations in a transaction of etcd."""


class FilledTier(Tier):
    """Three nodes of a product with `size` sessions, on any core; only meshlb has a `mesh`."""

    def __init__(
        self, product: str, size: int, root: Path, backends: Sequence[Backend], stores: Path
    ) -> None:
        self.product, self.size, self.name = product, size, f"{product} {size:,}"
        self.folder = root / f"tier-{product}-{size}"
        self.folder.mkdir()
        self.idle_cores = self._ended_s = self._ended_bytes = 0.0
        self.ports = [{"mesh": free_port(), "store": free_port()} for _ in range(3)]
        if product == "meshlb":
            self.mesh = filled_mesh(self.folder, backends, size, stores)
            self.nodes, port = self.mesh.nodes, self.mesh.plan.redis_port
            self.ports = [
                {"header": node.port, "store": {"host": node.redis_host, "port": port}}
                for node in self.nodes
            ]
        else:
            self.nodes = [RIVALS[product](self, ports) for ports in self.ports]
        if product == "etcd":
            self._restore(etcd_snapshot(size, stores, self.folder))
        for node in self.nodes:
            node.start()
        if product == "Redis":
            self.wait_ready()
            self.add(range(size), int(time.time()) + TTL_S)

    def add(self, numbers: range, until: int) -> None:
        """Store more values through the first node, which all expire at the same time."""
        port = self.mesh.plan.redis_port if self.product == "meshlb" else self.ports[0]["store"]
        if self.product == "etcd":
            lease = _ask_etcd(port, "lease/grant", TTL=until - int(time.time()))["ID"]
            _fill_etcd(port, numbers, lease=lease)
            return
        with redis_client("127.0.0.1", port, answer_s_max=PATIENCE_S) as redis:
            for first in range(0, len(numbers), BATCH):
                pipeline = redis.pipeline(transaction=False)
                for number in numbers[first : first + BATCH]:
                    pipeline.set(key_of(number), value_of(number), exat=until)
                pipeline.execute()

    def has_deleted_added(self) -> bool:
        """Return whether the first node has deleted the values of `add`, not just hidden them."""
        if self.product == "meshlb":
            return self.nodes[0].status()["values"]["keys"] == self.size
        return "leases" not in _ask_etcd(self.ports[0]["store"], "lease/leases")

    def wait_ready(self) -> None:
        wait_calmly(lambda: all(map(self.is_ready, (2, 1, 0))), f"{self.name} has all sessions")

    def _restore(self, snapshot: Path) -> None:
        peers = {f"n{it['mesh']}": f"http://127.0.0.1:{it['mesh']}" for it in self.ports}
        for name, url in peers.items():
            _run(
                *("etcdctl", "snapshot", "restore", snapshot, f"--name={name}"),
                f"--data-dir={self.folder / name / 'state'}",
                f"--initial-cluster={','.join(map('='.join, peers.items()))}",
                f"--initial-advertise-peer-urls={url}",
            )
            cache_by_pages(self.folder / name / "state/member/snap/db")

    def is_ready(self, number: int, pins: int = 0) -> bool:
        """Return whether a node is ready, and has all sessions."""
        is_ready = super().is_ready(number)
        if not is_ready or self.product != "meshlb":
            return is_ready
        status = self.nodes[number].status()
        values = status["values"]
        return values["in_sync"] and min(values["keys"], status["pins"]) >= self.size

    def kill_last(self) -> Child:
        """Kill a node, whose use of CPU and disk goes on counting."""
        node = self.nodes[-1]
        self._ended_s += running_s(node.pid)
        self._ended_bytes += written_bytes(node.pid) / len(self.nodes)
        node.kill()
        return node

    def back_up(self) -> None:
        """Save all sessions in a file."""
        store = self.ports[0]["store"]
        if self.product == "meshlb":
            self._copy("backup")
        elif self.product == "etcd":
            endpoint = f"--endpoints=http://127.0.0.1:{store}"
            self._command("etcdctl", endpoint, "snapshot", "save", self.folder / "backup")
        else:
            self._command("redis-cli", "-p", store, "SAVE")  # BGSAVE does the same in a child.

    def lose_all(self) -> None:
        """Start the nodes of meshlb again with empty disks."""
        for node in self.nodes:
            node.kill()
            shutil.rmtree(node.folder / "state")
        self.mesh.start()
        self.mesh.wait_for_votes()

    def load_backup(self) -> None:
        """Restore the last backup of meshlb."""
        self._copy("restore")

    def _copy(self, way: str) -> None:
        (key := self.folder / "key").write_text(SECRET)
        options = f"--key-file={key}", f"--admin=127.0.0.1:{self.nodes[0].admin_port}"
        self._command(PYTHON, "-m", "meshlb", way, self.folder / "backup", *options)

    def _command(self, *argv: object) -> None:
        """Run a command whose CPU counts as that of the tier."""
        self._ended_s -= sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        _run(*argv)
        self._ended_s += sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    def cpu_s(self) -> float:
        return super().cpu_s() + self._ended_s

    def written_bytes(self) -> float:
        return super().written_bytes() + self._ended_bytes


def wait_calmly(condition: Callable[[], bool], what: str) -> None:
    """Wait, and ask so rarely that the answers add little to the CPU time."""
    wait_until(lambda: time.sleep(0.3) or condition(), what, timeout_s=PATIENCE_S)


def etcd_snapshot(size: int, stores: Path, folder: Path) -> Path:
    """Return a snapshot with the sessions; if `stores` lacks it, fill a single member."""
    os.environ["PATH"] += f"{os.pathsep}{PROGRAMS}"
    require("etcd", "etcdctl")
    if (snapshot := stores / f"etcd-{size}").exists():
        return snapshot
    port = free_port()
    url, peer = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
    argv = ["etcd", f"--data-dir={folder / 'single'}", f"--initial-cluster=default={peer}"]
    argv += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    argv += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
    with ending([etcd := Child("etcd", argv, folder / "log")]):
        etcd.start()
        wait_until(lambda: accepts(port), "etcd accepts")
        _fill_etcd(port, range(size))
        stores.mkdir(parents=True, exist_ok=True)
        _run("etcdctl", f"--endpoints={url}", "snapshot", "save", snapshot)
    return snapshot


def _fill_etcd(port: int, numbers: range, **more: str) -> None:
    for first in range(0, len(numbers), BATCH):
        puts = [
            {"requestPut": {"key": _base64(key_of(n)), "value": _base64(value_of(n)), **more}}
            for n in numbers[first : first + BATCH]
        ]
        _ask_etcd(port, "kv/txn", success=puts)


def _ask_etcd(port: int, path: str, **request: object) -> Any:
    url = f"http://127.0.0.1:{port}/v3/{path}"
    with urllib.request.urlopen(url, json.dumps(request).encode()) as answer:
        return json.load(answer)


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _run(*argv: object) -> None:
    subprocess.run([*map(str, argv)], capture_output=True, check=True)
