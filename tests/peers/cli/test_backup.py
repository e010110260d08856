"""`meshlb backup` and `meshlb restore`, with real nodes and a real Redis."""

import asyncio
import base64
import json
import os
import pty
import shutil
import signal
import sqlite3
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest
from redis import Redis

from meshlb.cli.backup.archive import Section, read_config_files, read_frames
from meshlb.cli.backup.redis_store import RedisStore
from meshlb.cli.client import ClientTls
from meshlb.wire.backup import (
    PINS_CODEC,
    VALUES_CODEC,
    SavedValue,
    ValueWrite,
    pack_content,
    unpack_content,
)
from tests.fakes.certificates import Authority
from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.backends import Backend, start_redis
from tests.peers.harness.child import PYTHON, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import LATEST_RELEASE, RELEASES, compiled
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import COOKIE, HEADER, Mesh, Node, Plan, alive, new_secret
from tests.peers.harness.operating import recent_events
from tests.peers.harness.ports import free_port

READ = {
    b"string": lambda redis, key: redis.get(key),
    b"hash": lambda redis, key: redis.hgetall(key),
    b"set": lambda redis, key: redis.smembers(key),
    b"zset": lambda redis, key: redis.zrange(key, 0, -1, withscores=True),
    b"list": lambda redis, key: redis.lrange(key, 0, -1),
    b"stream": lambda redis, key: redis.xrange(key),
}


def client(port: int | None, database: int = 0, **options: Any) -> Any:
    return Redis("127.0.0.1", port or 0, database, protocol=2, socket_timeout=120, **options)


def fill(port: int | None) -> None:
    """Store every type, both small and divided."""
    redis = client(port)
    redis.mset({b"": b"", b"\xff\0\r\n": b"\0\xff", b"\xff" * 479: "longest"})
    for size in (2, 1_500):
        names = [b"element %030d" % n for n in range(size, 0, -1)]
        redis.hset(f"hash{size}", mapping=dict.fromkeys(names, "x"))
        redis.sadd(f"set{size}", *names)
        redis.zadd(f"zset{size}", {name: n / 3 for n, name in enumerate(names)} | {"top": "inf"})
        redis.rpush(f"list{size}", *names)
        with redis.pipeline(transaction=False) as pipeline:
            for name in names[:250]:
                pipeline.xadd(f"stream{size}", {"name": name})
            pipeline.execute()
        redis.expire(f"hash{size}", 36_000)
    redis.xdel("emptied", redis.xadd("emptied", {"a": 1}, id="7-7"))
    for number in range(6):
        client(port, 15).set(f"large{number}", os.urandom(1_000_000), ex=7_200)


def everything(port: int | None) -> dict[tuple[int, bytes], object]:
    """Return each key's content, and its lifetime in hours."""
    return {
        (number, key): (READ[redis.type(key)](redis, key), round(redis.ttl(key) / 3_600))
        for number in (0, 15)
        for redis in [client(port, number)]
        for key in redis.scan_iter()
    }


def run(node: Node, *words: str, status: int = 0) -> Any:
    done = meshlb(node, *words, "--json")
    assert done.returncode == status, done.stderr
    assert "Traceback" not in done.stderr + node.output()
    result = json.loads(done.stdout)
    # A command that was refused has no fields of its own.
    return result["error"]["message"] if result.keys() == {"has_changed", "error"} else result


def new_cluster(folder: Path, backends: Sequence[Backend], size: int, **plan: Any) -> Mesh:
    plan = {"secret": new_secret(), "redis_port": free_port(), "sticky": [HEADER]} | plan
    mesh = Mesh(folder, Plan(backends=backends, **plan), size=size)
    mesh.start_voting()
    return mesh


def backend_of(node: Node, user: int) -> str:
    return asyncio.run(fetch(node.door, "/", {"X-Session": f"user{user}"})).backend


@pytest.fixture
def file(tmp_path: Path) -> tuple[str, ...]:
    (tmp_path / "key").write_text(new_secret())
    return str(tmp_path / "saved"), "--key-file", str(tmp_path / "key")


def at_redis(port: int, state: Path) -> tuple[str, ...]:
    return f"redis://127.0.0.1:{port}", "--state", str(state)


def test_a_new_cluster_gets_the_values_pins_and_orders_of_a_backup(
    start_backends: StartBackends, tmp_path: Path, file: tuple[str, ...]
) -> None:
    backends = start_backends("plain", 3)
    old = new_cluster(tmp_path / "old", backends, 1)
    (node,) = old.nodes
    fill(old.plan.redis_port)
    for user in range(30):
        backend_of(node, user)
    run(node, "maintenance", "s3")
    run(node, "weight", "s1", "7")
    homes = {user: backend_of(node, user) for user in range(29, 0, -1)}
    run(node, "unpin", "user0")
    assert run(node, "backup", *file)["pins"] == {"copied": 30}
    whole = Path(file[0]).read_bytes()
    assert (b"element" in whole, Path(file[0]).stat().st_mode & 0o777) == (False, 0o600)

    new = new_cluster(tmp_path / "new", backends, 2, workers=1, mode="strict")
    asked, other = new.nodes
    Path(file[0]).write_bytes(whole[:-1])
    assert "cut short" in run(asked, "restore", *file, status=2)
    assert (everything(new.plan.redis_port), asked.pins()) == ({}, {})
    assert asked.backend_states()["s3"] != "maintenance"
    Path(file[0]).write_bytes(whole)
    assert run(asked, "restore", *file)["orders"] == {"copied": 2}
    assert everything(new.plan.redis_port) == everything(old.plan.redis_port)
    wait_until(lambda: other.pins() == node.pins(), "the other node has all pins")
    assert {user: backend_of(other, user) for user in homes} == homes
    assert other.backend_states()["s3"] == "maintenance"
    assert "POST /v1/restore" in other.output()
    assert "clusters have merged" not in other.output()

    run(asked, "ready", "s3")
    run(asked, "unpin", "user1")
    new.redis(other).set("", "newer")
    for each in new.nodes:
        each.kill()
    new.start()
    again = run(asked, "restore", *file)
    assert (again["orders"], again["pins"]) == ({"kept": 2}, {"kept": 30})
    assert (again["values"], new.redis(asked).get("")) == ({"kept": 1, "unchanged": 19}, "newer")


def saved(file: tuple[str, ...]) -> tuple[int, list[tuple[str, str]]]:
    """Return the number of pins in a backup, and its strings."""
    pins, values = 0, list[SavedValue]()
    with open(file[0], "rb") as opened:
        for section, record in read_frames(opened, base64.b64decode(Path(file[2]).read_text())):
            pins += len(PINS_CODEC.unpack(record)) if section == Section.PINS else 0
            values += VALUES_CODEC.unpack(record).values if section == Section.VALUES else ()
    return pins, [(it.key[1:].decode(), unpack_content(it.content)[1].decode()) for it in values]


def test_a_node_that_was_away_saves_all_sessions_or_refuses_also_next_to_the_last_release(
    start_backends: StartBackends, tmp_path: Path, file: tuple[str, ...]
) -> None:
    plan = Plan(backends=start_backends("plain", 1), sticky=[HEADER], redis_port=free_port())
    mesh = Mesh(tmp_path / "mesh", replace(plan, secret=new_secret()))
    asked, other, old = mesh.nodes
    old.cwd = compiled(RELEASES[LATEST_RELEASE])
    mesh.start_voting()
    redis, values = client(plan.redis_port), {f"key{n}": f"{n}" for n in range(300)}
    redis.set("key0", "outdated")
    redis.set("logout", "outdated")
    asked.signal(signal.SIGSTOP)
    wait_until(lambda: asked.name not in alive(other) | alive(old), "the node is missed")
    redis = mesh.redis(other)
    for key, value in values.items():
        redis.set(key, value)
    redis.delete("logout")
    for user in range(10):
        backend_of(other, user)
    expected = 10, sorted(values.items())
    asked.signal(signal.SIGCONT)
    for node in (asked, old):
        wait_until(lambda at=node: not meshlb(at, "backup", *file).returncode, "it makes a backup")
        assert saved(file) == expected
    for way in ("backup", "restore"):
        argv = [PYTHON, "-m", "meshlb", way, *file, f"--admin=127.0.0.1:{other.admin_port}"]
        subprocess.run(argv, cwd=old.cwd, check=True)
    assert saved(file) == expected

    def status_of(path: str) -> int:
        url = f"http://127.0.0.1:{asked.admin_port}/v1/backup/{path}"
        return httpx.post(url, trust_env=False, verify=False, timeout=120).status_code

    for node in (other, old):
        node.signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as threads:  # The node has not noticed anything yet.
        assert {*threads.map(status_of, ("pins", "range", "keys"))} <= {409, 503}
    for node in (other, old):
        node.kill()
    assert "minority" in run(asked, "backup", *file, status=1)
    run(asked, "backup", *file, "--force")
    assert saved(file) == expected


def test_a_forced_backup_saves_all_types_at_the_last_node_of_a_strict_cluster(
    start_backends: StartBackends, tmp_path: Path, file: tuple[str, ...]
) -> None:
    def saved_values() -> list[SavedValue]:
        with open(file[0], "rb") as opened:
            frames = read_frames(opened, base64.b64decode(Path(file[2]).read_text()))
            pages = [record for section, record in frames if section == Section.VALUES]
        return [value for page in pages for value in VALUES_CODEC.unpack(page).values]

    mesh = new_cluster(tmp_path / "mesh", start_backends("plain", 1), 2, mode="strict")
    last, other = mesh.nodes
    fill(mesh.plan.redis_port)
    run(last, "backup", *file)
    expected = saved_values()
    other.kill()
    wait_until(lambda: other.name not in alive(last), "the node is missed")
    run(last, "backup", *file, "--force")
    assert saved_values() == expected


def test_a_cluster_with_pins_of_its_own_keeps_them_and_takes_the_values(
    start_backends: StartBackends, tmp_path: Path, file: tuple[str, ...]
) -> None:
    backends = start_backends("plain", 1)
    old, new = (new_cluster(tmp_path / name, backends, 1) for name in ("old", "new"))
    for mesh in (old, new):
        backend_of(mesh.nodes[0], 1)
    client(old.plan.redis_port).set("basket", "full")
    run(old.nodes[0], "backup", *file)
    said = run(new.nodes[0], "restore", *file, status=4)
    assert (said["pins"], said["values"]) == ({"failed": 1}, {"copied": 1})
    assert run(new.nodes[0], "explain", "user1")["backend"] == "s1"
    assert "not an earlier backup" in run(old.nodes[0], "backup", file[2], *file[1:], status=2)
    for path in ("", "/pins", "/range", "/keys", "/values"):
        url = f"http://127.0.0.1:{old.nodes[0].admin_port}/v1/backup{path}"
        forwarded = {"X-Forwarded-For": "192.0.2.1"}
        assert httpx.post(url, headers=forwarded, trust_env=False, timeout=60).status_code == 403


def test_all_types_come_from_redis_and_go_to_another(
    start_values: StartMesh, tmp_path: Path
) -> None:
    mesh, first, second = start_values(size=1), start_redis(tmp_path), start_redis(tmp_path)
    (node,), state = mesh.nodes, tmp_path / "state"
    fill(first)
    assert run(node, "restore", *at_redis(first, state))["values"] == {"copied": 20}
    assert everything(mesh.plan.redis_port) == everything(first)
    assert state.stat().st_mode & 0o777 == 0o600
    for way in ("restore", "backup"):
        assert "Redis lacks 100%" in run(node, way, *at_redis(second, state), "--force", status=1)
    run(node, "backup", *at_redis(second, tmp_path / "other"))
    assert everything(second) == everything(first)
    assert client(second).xinfo_stream("emptied")["last-generated-id"] == b"7-7"

    client(first).hset("hash1500", "one", "more")
    client(first).lpop("list1500")
    client(first).xadd("stream1500", {"one": "more"})
    client(first).delete("zset1500")
    run(node, "restore", *at_redis(first, state))
    run(node, "backup", *at_redis(second, tmp_path / "other"))
    assert everything(second) == everything(first)


def test_another_redis_with_the_same_keys_overwrites_nothing_unless_it_is_trusted(
    start_values: StartMesh, tmp_path: Path
) -> None:
    mesh, live, stale = start_values(size=1), start_redis(tmp_path), start_redis(tmp_path)
    (node,), state, new = mesh.nodes, tmp_path / "state", client(mesh.plan.redis_port)
    client(live).mset({"a": "new", "b": "new"})
    client(stale).set("a", "old")
    run(node, "restore", *at_redis(live, state))
    assert "has restarted" in run(node, "restore", *at_redis(stale, state), status=1)
    assert new.mget("a", "b") == [b"new", b"new"]
    run(node, "restore", *at_redis(stale, state), "--trust-state")
    assert new.mget("a", "b") == [b"old", None]
    with closing(sqlite3.connect(state)) as saved, saved:
        saved.execute("UPDATE server SET ahead_ms = ahead_ms - 3600000")
    assert "has jumped" in run(node, "restore", *at_redis(stale, state), status=1)


def test_another_cluster_with_the_same_keys_overwrites_nothing_unless_it_is_trusted(
    start_values: StartMesh, tmp_path: Path
) -> None:
    mesh, port, state = start_values(size=1), start_redis(tmp_path), tmp_path / "state"
    client(port).set("a", "live")
    run(mesh.nodes[0], "restore", *at_redis(port, state))
    assert '"POST /v1/backup"' not in mesh.nodes[0].output()
    run(mesh.nodes[0], "backup", *at_redis(port, state))
    wait_until(lambda: '"POST /v1/backup"' in mesh.nodes[0].output(), "it is logged")
    (folder := tmp_path / "other").mkdir()
    other = Mesh(folder, replace(mesh.plan, secret=new_secret(), redis_port=free_port()), size=1)
    other.start_voting()
    client(other.plan.redis_port).set("a", "staging")
    for way in ("backup", "restore"):
        assert "another meshlb" in run(other.nodes[0], way, *at_redis(port, state), status=1)
    assert client(port).get("a") == b"live"
    run(other.nodes[0], "backup", *at_redis(port, state), "--trust-state")
    assert client(port).get("a") == b"staging"


def test_pages_are_logged_but_not_each_of_them(
    start_values: StartMesh, file: tuple[str, ...]
) -> None:
    mesh = start_values(size=1)
    (node,) = mesh.nodes
    client(mesh.plan.redis_port).set("a", "1")
    run(node, "backup", *file)  # It asks for two pages of values.
    run(node, "restore", *file)
    wait_until(lambda: "POST /v1/restore/values" in str(recent_events(node)), "it is logged")
    assert sum("POST /v1/backup/range" in each["text"] for each in recent_events(node)) == 1


def test_a_cluster_without_sessions_does_not_replace_a_backup_that_has_some(
    start_values: StartMesh, file: tuple[str, ...]
) -> None:
    mesh = start_values(size=1)
    (node,), redis = mesh.nodes, client(mesh.plan.redis_port)
    redis.set("basket", "full")
    run(node, "backup", *file)
    whole = Path(file[0]).read_bytes()
    redis.delete("basket")
    assert "meshlb restore" in run(node, "backup", *file, status=1)
    assert Path(file[0]).read_bytes() == whole
    Path(file[0]).unlink()
    for _ in range(2):
        run(node, "backup", *file)


def test_a_backup_goes_through_pipes(start_values: StartMesh, file: tuple[str, ...]) -> None:
    mesh = start_values(size=1)
    redis, command = client(mesh.plan.redis_port), [PYTHON, "-m", "meshlb"]
    words = ["-", *file[1:], "--admin", f"127.0.0.1:{mesh.nodes[0].admin_port}"]
    redis.set("basket", "full")
    saved = subprocess.check_output([*command, "backup", *words])
    redis.delete("basket")
    subprocess.run([*command, "restore", *words], input=saved, check=True)
    assert redis.get("basket") == b"full"


def test_later_passes_and_the_way_back_keep_newer_values_and_logouts(
    start_values: StartMesh, tmp_path: Path
) -> None:
    mesh, port = start_values(size=1), start_redis(tmp_path)
    old, new, place = client(port), client(mesh.plan.redis_port), at_redis(port, tmp_path / "state")
    deeds = ("rests", "writes", "renews", "deletes")
    keys = [f"{there} {here}" for there in deeds for here in deeds]
    for key in keys:
        old.set(key, "first", ex=3_600)
    run(mesh.nodes[0], "restore", *place)
    for key in keys:
        for redis, name, deed in zip((old, new), ("old", "new"), key.split(), strict=True):
            if deed == "writes":
                redis.set(key, name, keepttl=True)
            elif deed != "rests":
                redis.expire(key, 7_200 if deed == "renews" else 0)
    expected = {
        (0, b"rests rests"): (b"first", 1),
        (0, b"writes rests"): (b"old", 1),
        (0, b"writes renews"): (b"old", 2),
        **{(0, it): (b"first", 2) for it in (b"rests renews", b"renews rests", b"renews renews")},
        **{(0, f"{deed} writes".encode()): (b"new", 1) for deed in deeds},
    }
    for way in ("restore", "restore", "backup"):
        run(mesh.nodes[0], way, *place)
        assert everything(mesh.plan.redis_port) == expected
    del expected[0, b"deletes writes"]
    assert everything(port) == expected
    run(mesh.nodes[0], "restore", *place)
    assert everything(mesh.plan.redis_port) == expected


def test_an_interrupted_copy_is_continued(start_values: StartMesh, tmp_path: Path) -> None:
    mesh, port = start_values(size=1), start_redis(tmp_path)
    (node,), place = mesh.nodes, at_redis(port, tmp_path / "state")
    old, new, keys = client(port), mesh.redis(node), [f"s{n}" for n in range(3_000)]
    old.mset(dict.fromkeys(keys, "first"))
    argv = [PYTHON, "-m", "meshlb", "restore", *place, "--admin", f"127.0.0.1:{node.admin_port}"]
    screen, terminal = pty.openpty()
    with subprocess.Popen(argv, stderr=terminal, env={**os.environ, "TERM": "xterm"}) as process:
        os.close(terminal)
        shown = os.read(screen, 4_096)
        wait_until(new.dbsize, "the copy has begun")
        process.terminate()
        with suppress(OSError), open(screen, "rb", buffering=0) as output:
            while more := output.read(4_096):
                shown += more
    assert b"/3000" in shown
    old.mset(dict.fromkeys(keys, "second"))
    new.delete(logout := new.keys()[0])
    run(node, "restore", *place)
    assert new.mget(keys) == [None if key == logout else "second" for key in keys]


def test_a_hash_with_a_field_that_expires_is_left_out(tmp_path: Path) -> None:
    port = start_redis(tmp_path)
    redis = client(port)
    for key in ("expiring", "lasting"):
        redis.hset(key, mapping=dict.fromkeys(range(1_500), "x"))
    has_lifetimes = "hpttl" in redis.command()
    if has_lifetimes:
        redis.hexpire("expiring", 3_600, 1_499)

    class WithLifetimes(RedisStore):
        """Answers HPTTL as Redis does from 7.4 on."""

        def _execute_unchecked(self, commands: Sequence[Any]) -> list[Any]:
            if not commands or commands[0][0] != "HPTTL":
                return super()._execute_unchecked(commands)
            return [
                [3_600_000 if (key, field) == (b"expiring", b"1499") else -1 for field in fields]
                for _, key, _, _, *fields in commands
            ]

    for kind, is_refused in (RedisStore, has_lifetimes), (WithLifetimes, True):
        with closing(kind(f"redis://127.0.0.1:{port}", None, ClientTls(), lambda: 1)) as store:
            store.connect()
            ((expiring, lasting),) = store.read([b"\0expiring", b"\0lasting"])
        assert lasting.content
        assert bool(expiring.content) != is_refused
        assert expiring.fault == ("meshlb has no lifetimes of single fields" if is_refused else "")


def test_a_write_to_redis_during_the_copy_is_not_overwritten(tmp_path: Path) -> None:
    port = start_redis(tmp_path)

    class Overtaken(RedisStore):
        def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
            yield from super().read(keys)
            client(port).setnx("b", "newer")

    content = pack_content("string", b"copy")
    with closing(Overtaken(f"redis://127.0.0.1:{port}", None, ClientTls(), lambda: 1)) as store:
        store.connect()
        said = store.write([ValueWrite(SavedValue(key, content)) for key in (b"\0a", b"\0b")])
    assert (said, client(port).mget("a", "b")) == (["copied", "kept"], [b"copy", b"newer"])


def test_a_copy_over_tls_names_what_does_not_fit(start_values: StartMesh, tmp_path: Path) -> None:
    # Redis' own script for certificates makes such a CA.
    authority = Authority(tmp_path, has_key_usage=False)
    secure = free_port()
    files = authority.sign("localhost")
    port = start_redis(
        tmp_path,
        *("--tls-port", str(secure), "--tls-ca-cert-file", str(authority.ca), "--databases", "20"),
        *("--tls-cert-file", str(files.cert), "--tls-key-file", str(files.key)),
        *("--user", "reader", "on", ">s3cret", "~*", "+@read", "+@connection", "+info"),
    )
    client(port).mset({"fits": 1, "k" * 480: 1, "large": bytes(2 << 20)})
    client(port).xgroup_create("jobs", "workers", mkstream=True)
    client(port, 3).set("third", 1)
    client(port, 17).set("far", 1)
    mesh = start_values(size=1, redis='max_total = "1MiB"')
    (node,) = mesh.nodes
    url, password = f"rediss://reader@localhost:{secure}", tmp_path / "password"
    words = ["--state", str(tmp_path / "state"), "--password-file", str(password)]
    words += ["--redis-cert", str(files.cert), "--redis-key", str(files.key)]
    password.write_text("wrong\n")
    assert "verify failed" in run(node, "restore", url, *words, status=1)
    words += ["--redis-ca", str(authority.ca)]
    assert "mismatch" in run(node, "restore", f"rediss://127.0.0.1:{secure}", *words, status=1)
    assert "--password-file" in run(node, "restore", url, *words, status=1)
    password.write_text("s3cret\n")
    assert run(node, "restore", f"{url}/3", *words)["values"] == {"copied": 1}
    said = run(node, "restore", url, *words, status=4)
    assert said["values"] == {"copied": 1, "unchanged": 1, "failed": 4}
    assert "'jobs' in database 0: meshlb has no consumer groups" in str(said["faults"])
    client(port, 3).mset({f"more{n}": bytes(10_000) for n in range(400)})
    assert "raise redis.max_total" in run(node, "restore", url, *words, status=1)
    assert client(mesh.plan.redis_port, 3).keys() == [b"third"]
    client(port, 3).delete("third")
    words = ["restore", f"{url}/3", *words, "--match", "more?"]
    assert run(node, *words)["values"] == {"copied": 10}
    assert "typo" in str(run(node, *words, "--match", "typo*", status=4)["faults"])
    assert client(mesh.plan.redis_port, 3).exists("third")


def test_a_new_cluster_opens_the_cookies_from_before_and_after_a_rotation(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    def visit(node: Node, cookie: str = "") -> tuple[str, str]:
        response = asyncio.run(fetch(node.door, "/", {"Cookie": cookie}))
        return response.cookie or "", response.backend

    backends = start_backends("plain", 3)
    (old,), (new,) = (new_cluster(tmp_path / n, backends, 1, sticky=[COOKIE]).nodes for n in "ab")
    homes = dict(visit(old) for _ in range(9))
    run(old, "keys", "rotate", "secret", "--force")  # It has no `secrets_file`.
    homes |= dict(visit(old) for _ in range(9))
    file = str(tmp_path / "saved"), f"--key-file={tmp_path}/new.key"
    run(old, "backup", *file)
    assert (tmp_path / "new.key").stat().st_mode & 0o777 == 0o600
    run(new, "restore", *file)
    assert {cookie: visit(new, cookie)[1] for cookie in reversed(homes)} == homes


def test_a_backup_after_edits_has_the_files_that_are_in_force(
    start_backends: StartBackends, tmp_path: Path, file: tuple[str, ...]
) -> None:
    (node,) = new_cluster(tmp_path / "mesh", start_backends("plain", 1), 1).nodes
    backend_of(node, 1)
    main = node.config.read_text().replace("[node]", '[node]\nown_file = "own.toml"')
    in_force = {
        "node.toml": f'include = ["sites/*.toml"]\n{main}',
        "own.toml": '[redis]\npassword_file = "password"',
        "sites/a.toml": "# A site.",
        "password": new_secret(),
    }
    (node.folder / "sites").mkdir()
    for name, text in in_force.items():
        (node.folder / name).write_text(text)
    run(node, "upgrade")

    def saved() -> dict[str, str]:
        with open(file[0], "rb") as archive:
            files = read_config_files(archive, base64.b64decode(Path(file[2]).read_text()))
        return {name: content.decode() for name, (_, content) in files.content.items()}

    for edited in ["node.toml"], [*in_force, "sites/b.toml"]:
        for name in edited:
            (node.folder / name).write_text("[a typing error")
        summary = run(node, "backup", *file, f"--folder={node.folder}")
        assert (saved(), summary["lacks_edits"], summary["pins"]["copied"]) == (in_force, True, 1)

    (other := tmp_path / "other").mkdir()
    shutil.copy(node.config, other)
    (other / "password").write_text("a guess")
    assert "another content of password" in run(
        node, "backup", *file, f"--folder={other}", status=1
    )
    (node.folder / "password").unlink()
    assert "no backup was made" in run(node, "backup", *file, f"--folder={node.folder}", status=1)
    assert saved() == in_force


def cluster_with_non_voter(start_mesh: StartMesh, **plan: Any) -> tuple[Mesh, Node, Node]:
    """Return a cluster with two nodes in one of three zones, and the voter and the other one."""
    own = {f"lb-{number}": f'zone = "{zone}"' for number, zone in enumerate("aabc", start=1)}
    mesh = start_mesh(size=4, tables=lambda _: "", redis_port=free_port(), own=own, **plan)

    def has_settled() -> bool:
        views = [node.status()["values"] for node in mesh.nodes]
        lists = {tuple(view["voters"]) for view in views}
        return lists == {("lb-1", "lb-3", "lb-4")} and all(view["in_sync"] for view in views)

    wait_until(has_settled, "each zone has one vote")
    return mesh, mesh.nodes[0], mesh.nodes[1]


def test_a_copy_through_a_non_voter_leaves_room_for_clients(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    mesh, voter, non_voter = cluster_with_non_voter(start_mesh, redis='max_total = "2MiB"')
    port = start_redis(tmp_path)
    words = ["restore", f"redis://127.0.0.1:{port}", "--state", str(tmp_path / "state")]
    for number in range(100):
        mesh.redis(voter).set(f"old{number}", bytes(12_000))
        client(port).set(f"new{number}", bytes(12_000))
    assert "raise redis.max_total" in run(non_voter, *words, status=1)
    assert run(non_voter, *words, "--match", "new?")["values"] == {"copied": 10}


def test_a_non_voter_without_a_redis_port_makes_no_backup_that_lacks_the_redis_data(
    start_mesh: StartMesh, file: tuple[str, ...]
) -> None:
    mesh, voter, non_voter = cluster_with_non_voter(start_mesh)
    non_voter.kill()
    non_voter.write_config(replace(mesh.plan, redis_port=None), mesh.nodes)
    mesh.start_again([non_voter])
    wait_until(lambda: non_voter.name not in voter.status()["values"]["voters"], "it has no vote")
    run(non_voter, "backup", *file)

    mesh.redis(voter).set("session", "cart")
    assert "ask a node that has one" in run(non_voter, "backup", *file, status=1)
