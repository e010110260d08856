"""Three nodes that have many sessions from their start; each session is a pin and a value.

A million sessions through the network take many minutes. So the stores are written through
`meshlb.store`, once, and copied for each run. Keys are random, as session ids are, and pages are as
full as in a store that has grown.
"""

import base64
import os
import shutil
import time
from collections.abc import Sequence
from contextlib import closing
from hashlib import md5, shake_128
from pathlib import Path

from meshlb.redis.keys.document import Document, encode
from meshlb.store import LmdbPins
from meshlb.store.integrity import DATA_FILE, LOCK_FILE, OWNER_FILE
from meshlb.store.values.lmdb_values import VALUES_FOLDER, LmdbValues
from meshlb.wire.seal import Keyring
from tests.bench.frame import ending, origins
from tests.peers.harness import tables
from tests.peers.harness.backends import Backend
from tests.peers.harness.mesh import Mesh, Plan
from tests.peers.harness.ports import free_port

KEYRING = Keyring((shake_128(b"filled").digest(32),))
SECRET = base64.b64encode(KEYRING.secrets[0]).decode()
BACKENDS = ("s1", "s2", "s3")
VALUE_BYTES = 300
TTL_S = 86_400
COMMITS = 20
READ_AHEAD_BYTES = 128 << 10


def key_of(number: int) -> str:
    """Return the Redis key of a session; `tables.session` is its X-Session field."""
    return "sess:" + md5(b"%d" % number).hexdigest()


def value_of(number: int) -> str:
    """Return the value of a session, which begins with its key."""
    return (key_of(number) + shake_128(b"%d" % number).hexdigest(VALUE_BYTES // 2))[:VALUE_BYTES]


def empty_mesh(root: Path, backends: Sequence[Backend]) -> Mesh:
    """Return three nodes that have room for millions of sessions; the caller starts them."""
    plan = Plan(
        backends=backends,
        sticky=[f'{{ by = "header", name = "X-Session", ttl = "{TTL_S}s" }}'],
        secret=SECRET,
        redis_port=free_port(),
        redis='max_total = "4GiB"',
    )
    return Mesh(root, plan)


def filled_mesh(root: Path, backends: Sequence[Backend], sessions: int, stores: Path) -> Mesh:
    """Return such nodes with a copy of the sessions, which `stores` keeps for half of their ttl."""
    kept = stores / f"meshlb-{sessions}"
    if not (kept / "done").exists() or time.time() - (kept / "done").stat().st_mtime > TTL_S / 2:
        shutil.rmtree(kept, ignore_errors=True)
        _fill(kept, sessions)
    mesh = empty_mesh(root, backends)
    for node in mesh.nodes:
        state = node.folder / "state"
        _copy(kept / "pins", state)
        with closing(LmdbPins(state)) as pins:
            pins.contact.note_contact(time.time())
        _copy(kept / VALUES_FOLDER, state / VALUES_FOLDER)
        with closing(LmdbValues(state / VALUES_FOLDER, KEYRING)) as values:
            values.save_state((kept / f"{node.name}.vote").read_bytes())
    return mesh


def _copy(store: Path, to: Path) -> None:
    shutil.copytree(store, to, ignore=shutil.ignore_patterns(LOCK_FILE))
    cache_by_pages(to / DATA_FILE)


def cache_by_pages(path: Path) -> None:
    """Cache a file again: a copy is cached in large pieces, which each count as written whole."""
    with path.open("rb") as file:
        os.fsync(file)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for start in range(0, path.stat().st_size, READ_AHEAD_BYTES):
            os.posix_fadvise(file.fileno(), start, READ_AHEAD_BYTES, os.POSIX_FADV_WILLNEED)


def _fill(kept: Path, sessions: int) -> None:
    """Let real nodes agree on their votes and write one value each, and add the rest like these."""
    tables.fill(kept / "pins", sessions, secret=SECRET, backends=BACKENDS, ttl_s=TTL_S)
    backends = origins(kept, core=None)
    mesh = empty_mesh(kept, backends)
    with ending([*mesh.nodes, *backends]):
        mesh.start()
        mesh.wait_for_votes()
        for number, node in enumerate(mesh.nodes):
            mesh.redis(node).set(key_of(number), "", ex=TTL_S)
        time.sleep(1)
    models = []
    for number, node in enumerate(mesh.nodes):
        with closing(LmdbValues(node.folder / "state" / VALUES_FOLDER, KEYRING)) as values:
            (kept / f"{node.name}.vote").write_bytes(values.load_state())
            models.append(values.get(b"\0" + key_of(number).encode()))
    (mesh.nodes[0].folder / "state" / VALUES_FOLDER).rename(kept / VALUES_FOLDER)
    (kept / VALUES_FOLDER / OWNER_FILE).unlink()
    with closing(LmdbValues(kept / VALUES_FOLDER, KEYRING)) as values:
        for number in range(sessions):
            model = models[number % len(models)]
            value = encode(Document(value_of(number).encode(), model.value.expires_at_ms - number))
            values.put(b"\0" + key_of(number).encode(), model._replace(value=value))
            if number % (sessions // COMMITS + 1) == 0:
                values.commit()
    (kept / "done").touch()
