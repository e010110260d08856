"""What a process that runs scripts says to the node, message by message."""

import resource
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from meshlb.redis.scripts.limits import CALLS_MAX, REPLIES_PER_GRANT
from meshlb.redis.scripts.process import (
    DEFERRED_BYTES_MAX,
    HELD_BATCHES_BYTES_MAX,
    LUA_BYTES_MAX,
    PROCESS_BYTES_MAX,
)


class Node:
    """The other end of the process."""

    def __init__(self, *arguments: str) -> None:
        self.sock, theirs = socket.socketpair()
        with theirs:
            self.process = subprocess.Popen([sys.executable, *arguments], stdin=theirs)
        self._unpacker = msgpack.Unpacker()

    def say(self, *messages: Any) -> Any:
        """Send `messages`; returns what the process answers."""
        for message in messages:
            self.sock.sendall(msgpack.packb(message))
        while True:
            try:
                return self._unpacker.unpack()
            except msgpack.OutOfData:
                received = self.sock.recv(65_536)
                assert received, "the process has ended"
                self._unpacker.feed(received)


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node("-m", "meshlb.redis.scripts.process")
    yield node
    node.sock.close()
    assert node.process.wait(60) == 0, "it ends with the node"


def test_a_process_asks_for_a_script_once_and_for_its_commands(node: Node) -> None:
    job = [b"name", [b"a"], [b"1"], 0]
    assert node.say(job) is None
    assert node.say(b"return redis.call('get', KEYS[1])") == [[b"get", b"a"]]
    assert node.say([b"x"]) == {"reply": b"x"}
    assert node.say(job) == [[b"get", b"a"]]
    assert node.say([{"err": "ERR no"}]) == {"error": "ERR no"}


def test_a_script_that_is_given_up_ends_with_its_next_command(node: Node) -> None:
    job = [b"name", [], [], 0]
    assert node.say(job) is None
    assert node.say(b"while true do pcall(redis.call, 'get', 'a') end") == [[b"get", b"a"]]
    assert "error" in node.say(None)
    assert node.say(None, job) == [[b"get", b"a"]], "it may have ended before it heard that"
    assert "error" in node.say(None)


def test_scripts_are_forgotten_before_the_memory_is_full(node: Node) -> None:
    small, large = ([name, [], [], 0] for name in (b"small", b"large"))
    assert node.say(small) is None
    assert node.say(b"return 1") == {"reply": 1}
    assert node.say(small) == {"reply": 1}
    assert node.say(large) is None
    assert node.say(b"return #('x'):rep(%d)" % LUA_BYTES_MAX) == {"reply": LUA_BYTES_MAX}
    assert node.say(small) is None
    assert node.say(b"return 1") == {"reply": 1}


@pytest.fixture
def hasty_node() -> Iterator[Node]:
    code = "from meshlb.redis.scripts import process; process.CPU_S_MAX = 0.2; process.main()"
    node = Node("-c", code)
    with node.sock:
        yield node
    node.process.kill()
    node.process.wait()


@pytest.mark.parametrize("replies", [0, REPLIES_PER_GRANT])
def test_the_kernel_ends_a_script_at_its_limit_of_cpu_time(hasty_node: Node, replies: int) -> None:
    """Lua does not count its instructions within a search."""
    calls = b"for i = 0, %d do local x = redis.call('a') end " % replies
    assert hasty_node.say([b"name", [], [], 0]) is None
    assert hasty_node.say(calls + b"return {('a'):rep(1e5):find('.-.-.-.-b')}") == [[b"a"]]
    for _ in range(replies):
        assert hasty_node.say([7]) == [[b"a"]]
    hasty_node.sock.sendall(msgpack.packb([7]))
    assert hasty_node.process.wait(60) == -signal.SIGPROF


def test_a_script_has_the_cpu_time_to_use_the_replies_of_all_its_commands(hasty_node: Node) -> None:
    script = b"local n = 0 for i = 1, %d do n = n + redis.call('a') end return n" % CALLS_MAX
    assert hasty_node.say([b"name", [], [], 0]) is None
    answer = hasty_node.say(script)
    while answer == [[b"a"]]:
        answer = hasty_node.say([1])
    assert answer == {"reply": CALLS_MAX}


def test_commands_whose_replies_are_not_used_wait_for_the_next_message(node: Node) -> None:
    assert node.say([b"name", [], [], 0]) is None
    script = b"redis.call('a') redis.call('b') local x = redis.call('c') redis.call('d') return x"
    assert node.say(script) == [[b"a"], [b"b"], [b"c"]]
    assert node.say([7]) == {"reply": 7, "posted": [[b"d"]]}


def test_posted_commands_are_sent_once_they_exceed_their_limit(node: Node) -> None:
    word = b"x" * DEFERRED_BYTES_MAX
    assert node.say([b"name", [], [word], 0]) is None
    assert node.say(b"redis.call(ARGV[1]) return 1") == [[word], None]
    assert node.say([None]) == {"reply": 1}


def test_the_memory_of_the_process_is_limited_by_the_kernel(node: Node) -> None:
    assert node.say([b"name", [], [], 0]) is None
    assert resource.prlimit(node.process.pid, resource.RLIMIT_AS) == (PROCESS_BYTES_MAX,) * 2


def test_scripts_run_under_a_lower_hard_limit_on_memory() -> None:
    limits = (PROCESS_BYTES_MAX // 2,) * 2
    node = Node(
        "-c",
        f"import resource; resource.setrlimit(resource.RLIMIT_AS, {limits});"
        " from meshlb.redis.scripts.process import main; main()",
    )
    with node.process, node.sock:
        assert node.say([b"name", [], [], 0]) is None
        assert node.say(b"return 1") == {"reply": 1}
        assert resource.prlimit(node.process.pid, resource.RLIMIT_AS) == limits


def test_held_commands_are_dropped_at_a_limit_unless_they_take_too_much_memory(node: Node) -> None:
    script = b"local s = ('x'):rep(2^20) for i = 1, ARGV[1] + 0 do redis.call(s) end while 1 do end"
    fitting = HELD_BATCHES_BYTES_MAX // 2**20 - 1
    assert node.say([b"name", [], [b"%d" % fitting], 0]) is None
    ending = node.say(script)
    assert (ending.keys(), ending["limit"]) == ({"error", "limit"}, "script_instructions")
    assert len(node.say([b"name", [], [b"%d" % (fitting + 1)], 0])) == 2, "a command, and None"
    assert "error" in node.say(None)
