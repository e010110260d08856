"""Backup and restore of many sessions, each a value and a pin, while clients use three nodes.

    --sessions N --size-bytes N

A generated file is restored into a new cluster, with another secret. Then another node makes a
backup, whose sessions have to be those of that file. Meanwhile, clients write and read values at
all nodes and send requests; afterwards a sample of the sessions is read as a client would.

`command` is the peak resident memory of the command; `node` is the largest heap of any node.
`CPU` is that of all nodes together. A click is a new pin, a write and a read. `scale` compares the
costs with those of Redis and etcd.
"""

import base64
import http.client
import itertools
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from hashlib import shake_128
from pathlib import Path

from redis import RedisError

from meshlb.cli.backup.archive import Section, read_frames, write_frames
from meshlb.core.affinity.keys.session_key import hash_key
from meshlb.model import BackendName, HashKey, KeySource, PoolName
from meshlb.wire import backup
from meshlb.wire.codec import encode
from tests.bench.frame import counts, mesh_of_three, origins, print_table
from tests.bench.usage import heap_bytes, running_s
from tests.peers.harness.child import PYTHON
from tests.peers.harness.mesh import HEADER, Mesh, Node
from tests.peers.harness.ports import free_port

KEY, HASH_KEY, APP = b"k" * 32, HashKey(b"h" * 32), PoolName("app")
PAUSE_S = 0.2
"""With more clicks, they would take more CPU than a backup."""
NEEDS_INSTALLED_RIVALS = True
COLUMNS = counts("s", "CPU s", "command MiB", "node MiB", "clicks", "failed", "worst ms")


def bench(root: Path, sessions: int = 1_000_000, size_bytes: int = 200) -> None:
    mesh = mesh_of_three(
        root,
        backends=origins(root, core=None),
        sticky=[HEADER],
        redis_port=free_port(),
        redis=f'max_total = "{2 * sessions * (size_bytes + 64) // 2**20 + 64}MiB"',
    )
    mesh.wait_for_votes()
    (root / "key").write_bytes(base64.b64encode(KEY))
    with (root / "restore").open("wb") as file:
        write_frames(file, KEY, generated(sessions, size_bytes))
    ways = zip(("restore", "backup"), mesh.nodes, strict=False)
    rows = {way: under_load(mesh, node, way, root) for way, node in ways}
    print_table(f"{sessions:,} sessions of {size_bytes:,} bytes", COLUMNS, rows)
    lost = set(fingerprints(root / "restore"))
    lost.difference_update(fingerprints(root / "backup"))
    print(f"lost: {len(lost):,} of {2 * sessions:,} values and pins")
    node = mesh.nodes[2]
    redis = mesh.redis(node)
    for user in range(0, sessions, max(1, sessions // 200)):
        assert redis.get(f"session:{user}") == basket(user, size_bytes)
        assert node.ask(f"/v1/explain?pool=app&key={user}")[1]["backend"] == f"s{user % 3 + 1}"
    if lost or any(failed for *_, failed, _ in rows.values()):
        raise SystemExit("sessions were lost, or clients have failed")


def basket(user: int, size_bytes: int) -> str:
    return shake_128(b"%d" % user).hexdigest(size_bytes // 2)


def generated(sessions: int, size_bytes: int) -> Iterator[tuple[Section, bytes]]:
    yield Section.CLUSTER, backup.CLUSTER_CODEC.pack(backup.SavedCluster(HASH_KEY, encode(())))
    ends_ms, by = round(time.time() + 86_400) * 1_000, KeySource.HEADER
    for start in range(0, sessions, backup.PAGE_KEYS):
        pins, values = [], []
        for user in range(start, min(sessions, start + backup.PAGE_KEYS)):
            key = hash_key(HASH_KEY, APP, by, "X-Session", b"%d" % user)
            backend = BackendName(f"s{user % 3 + 1}")
            pins.append(backup.SavedPin(key, APP, backend, by, 0, ends_ms, 0))
            content = backup.pack_content("string", basket(user, size_bytes).encode())
            values.append(backup.SavedValue(b"\0session:%d" % user, content, ends_ms))
        yield Section.PINS, backup.PINS_CODEC.pack(tuple(pins))
        yield Section.VALUES, backup.VALUES_CODEC.pack(backup.ValuePage(tuple(values), 0))


def fingerprints(path: Path) -> Iterator[int]:
    with path.open("rb") as file:
        for section, record in read_frames(file, KEY):
            if section == Section.PINS:
                yield from (hash((it.key, it.backend)) for it in backup.PINS_CODEC.unpack(record))
            elif section == Section.VALUES:
                yield from map(hash, backup.VALUES_CODEC.unpack(record).values)


def under_load(mesh: Mesh, node: Node, way: str, root: Path) -> list[float]:
    """Run a command, and return the figures of `COLUMNS`."""
    argv = [PYTHON, "-m", "meshlb", way, str(root / way), "--key-file", str(root / "key")]
    began, command_kib, node_bytes = time.monotonic(), 0, 0
    cpu_s = -sum(running_s(each.pid) for each in mesh.nodes)
    with (
        subprocess.Popen([*argv, "--admin", f"127.0.0.1:{node.admin_port}"]) as process,
        ThreadPoolExecutor() as threads,
    ):
        while process.poll() is None and not node.status()["pins"]:
            time.sleep(0.2)  # Only a cluster without pins adopts the hash key.
        users = [threads.submit(click, mesh, each, process) for each in mesh.nodes]
        while process.poll() is None:
            with suppress(OSError, IndexError):  # It has just ended.
                status = Path(f"/proc/{process.pid}/status").read_text()
                command_kib = int(status.split("VmHWM:")[1].split()[0])
            node_bytes = max(node_bytes, *(heap_bytes(each.pid) for each in mesh.nodes))
            time.sleep(0.5)
    assert process.returncode == 0
    clicks, failed, worst_s = zip(*(user.result() for user in users), strict=True)
    cpu_s += sum(running_s(each.pid) for each in mesh.nodes)
    used = cpu_s, command_kib / 2**10, node_bytes / 2**20
    return [time.monotonic() - began, *used, sum(clicks), sum(failed), max(worst_s) * 1_000]


def click(mesh: Mesh, node: Node, process: subprocess.Popen[bytes]) -> tuple[int, int, float]:
    """Begin sessions while `process` runs; return their number, the failures and the worst time."""
    redis, failed, worst_s = mesh.redis(node, answer_s_max=5), 0, 0.0
    with closing(http.client.HTTPConnection("127.0.0.1", node.port, timeout=5)) as web:
        for number in itertools.count():
            if process.returncode is not None:
                break
            began, name = time.monotonic(), f"{node.name}:{process.pid}:{number}"
            try:
                web.request("GET", "/", headers={"X-Session": name})
                (response := web.getresponse()).read()
                redis.set(name, name, ex=3_600)
                failed += (response.status, redis.get(name)) != (200, name)
            except OSError, RedisError, http.client.HTTPException:
                failed += 1
                web.close()
            worst_s = max(worst_s, time.monotonic() - began)
            time.sleep(PAUSE_S)
    return number, failed, worst_s
