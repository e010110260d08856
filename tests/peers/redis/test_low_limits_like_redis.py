"""Drawn commands at a node whose store keeps filling up, and at redis-server without a limit.

Redis runs only what the node has accepted, so a refused command must have changed nothing.
`MESHLB_REDIS_COMMANDS=20000` draws that many, and `MESHLB_REDIS_SEED` draws others.
"""

import os
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from redis import Connection, OutOfMemoryError, ResponseError

from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import start_redis
from tests.peers.harness.writers import ANSWER_S_MAX
from tests.runtime.redis.large_key_commands import (
    KEYS,
    Drawer,
    Words,
    as_script,
    is_for_scripts,
    same,
)

COMMANDS = int(os.environ.get("MESHLB_REDIS_COMMANDS", "1500"))
SEED = int(os.environ.get("MESHLB_REDIS_SEED", "1"))

REFUSED = "OOM"
STREAM_REFUSED = "full stream"
"""The reply to an XADD at the stream's share of the store, which fails no other command."""

READING_ALL = {
    b"none": ["EXISTS"],
    b"string": ["GET"],
    b"hash": ["HGETALL"],
    b"set": ["SMEMBERS"],
    b"zset": ["ZRANGE", "0", "-1", "WITHSCORES"],
    b"list": ["LRANGE", "0", "-1"],
    b"stream": ["XRANGE", "-", "+"],
}


@contextmanager
def connected(host: str, port: int) -> Iterator[Connection]:
    connection = Connection(host=host, port=port, protocol=2, socket_timeout=ANSWER_S_MAX)
    try:
        yield connection
    finally:
        connection.disconnect()


def ask(server: Connection, *requests: Words) -> list[object]:
    """Send the requests as one pipeline, and return their replies."""
    server.send_packed_command(server.pack_commands(requests))
    replies = []
    for _ in requests:
        try:
            replies.append(server.read_response())
        except ResponseError as error:
            replies.append(error)
    return [*map(comparable, replies)]


def comparable(reply: object) -> object:
    """Replace errors by their kind, because versions of Redis word them differently."""
    if isinstance(reply, list):
        return [*map(comparable, reply)]
    if isinstance(reply, OutOfMemoryError):
        return REFUSED
    if isinstance(reply, ResponseError):
        if str(reply).startswith("the stream is too large"):
            return STREAM_REFUSED
        assert "at most" not in str(reply), f"no element is above `max_value`, but: {reply}"
        return "error"
    return reply


def contents(server: Connection, key: str) -> list[object]:
    (kind,) = ask(server, ["TYPE", key])
    name, *arguments = READING_ALL[kind]
    expiry, elements = ask(server, ["PEXPIRETIME", key], [name, key, *arguments])
    if kind == b"hash":
        elements = sorted(zip(elements[::2], elements[1::2], strict=True))
    return [kind, expiry, sorted(elements) if kind == b"set" else elements]


def shown(commands: list[Words]) -> str:
    return "; ".join(" ".join(word for word in words if len(word) < 20) for words in commands)


def _keys_of(commands: list[Words]) -> list[str]:
    return [key for key in KEYS if any(key in words for words in commands)]


def _together(commands: list[Words], keys: list[str], way: str) -> list[Words]:
    """Return the requests that run `commands` as one script or transaction."""
    if way == "script":
        return [as_script([same(*words) for words in commands], keys).for_node]
    return [["MULTI"], *commands, ["EXEC"]]


class Comparison:
    def __init__(self, node: Connection, redis: Connection) -> None:
        self._node, self._redis = node, redis
        self.outcomes: Counter[str] = Counter()

    def run(self, commands: list[Words], *, way: str) -> None:
        keys = _keys_of(commands)
        if way == "pipeline":
            replies = ask(self._node, *commands)
            for words, reply in zip(commands, replies, strict=True):
                self._judge([words], [words], reply)
        else:
            reply = ask(self._node, *_together(commands, keys, way))[-1]
            accepted = commands
            if isinstance(reply, list) and STREAM_REFUSED in reply:
                pairs = zip(commands, reply, strict=True)
                accepted = [words for words, it in pairs if it != STREAM_REFUSED]
                reply = [it for it in reply if it != STREAM_REFUSED]
            if accepted:
                self._judge(accepted, _together(accepted, keys, way), reply)
        for key in keys:
            is_equal = contents(self._node, key) == contents(self._redis, key)
            assert is_equal, f"{key} differs from that of Redis after {way} {shown(commands)}"

    def _judge(self, commands: list[Words], requests: list[Words], reply: object) -> None:
        # A transaction on one key gives the error for each of its commands.
        is_refused = reply in (REFUSED, [REFUSED] * len(commands), STREAM_REFUSED)
        self.outcomes["refused" if is_refused else "accepted"] += 1
        if not is_refused:
            is_equal = reply == ask(self._redis, *requests)[-1]
            assert is_equal, f"Redis does not reply {reply!r:.200} to {shown(commands)}"
            return
        if all(map(self._works_in_a_full_store, commands)):
            pytest.fail(f"a full Redis runs {shown(commands)}, but the node replies OOM")

    def _works_in_a_full_store(self, words: Words) -> bool:
        """Return whether a full Redis runs it; the manual excepts commands such as RENAME."""
        ((description,),) = ask(self._redis, ["COMMAND", "INFO", words[0]])
        flags, first_key, last_key = description[2:5]
        return b"denyoom" not in flags and first_key == last_key == 1


@pytest.mark.parametrize("max_value", ["64KiB", "1MiB"])
def test_a_full_store_refuses_only_what_redis_would_and_changes_nothing_then(
    start_values: StartMesh, tmp_path: Path, max_value: str
) -> None:
    mesh = start_values(size=1, redis=f'max_total = "1MiB"\nmax_value = "{max_value}"')
    redis_port = start_redis(tmp_path)
    draw = random.Random(SEED)
    drawer = Drawer(draw, int(time.time()))
    with (
        connected(mesh.nodes[0].redis_host, mesh.plan.redis_port) as node,
        connected("127.0.0.1", redis_port) as redis,
    ):
        comparison = Comparison(node, redis)
        while comparison.outcomes.total() < COMMANDS:
            key = draw.choice(KEYS)
            if draw.random() < 0.3:
                comparison.run([each.for_redis for each in drawer.filling(key)], way="pipeline")
            keys = [key if draw.random() < 0.8 else draw.choice(KEYS) for _ in range(4)]
            drawn = [drawer.command(each) for each in keys[: draw.choice((1, 1, 2, 4))]]
            ways = ["pipeline", "multi"] + ["script"] * all(map(is_for_scripts, drawn))
            comparison.run([each.for_redis for each in drawn], way=draw.choice(ways))
    print(dict(comparison.outcomes))
    assert comparison.outcomes["refused"] > COMMANDS / 20, "the store was seldom full"
    assert comparison.outcomes["accepted"] > COMMANDS / 4
