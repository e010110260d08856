"""Scripts run in processes of their own: whatever becomes of these, the node and others go on."""

import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from meshlb.errors import RedisLimit
from meshlb.redis.scripts import runner
from meshlb.redis.scripts.library import script_of
from meshlb.redis.scripts.runner import PROCESSES_MAX
from meshlb.redis.time_slices import run_in_time_slices
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory
from tests.peers.harness.upgrades import is_there
from tests.runtime.cluster.kit import until
from tests.tasks import running_tasks

ENDLESS = "return {('a'):rep(1e5):find('.-.-.-.-b')}"
"""Lua does not count its instructions meanwhile."""


def processes() -> list[int]:
    """Those that run scripts for this one."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            parent = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
            is_ours = b"meshlb.redis.scripts.process" in (folder / "cmdline").read_bytes()
        except OSError:
            continue
        if parent == os.getpid() and is_ours:
            found.append(int(folder.name))
    return found


async def end_processes(by: signal.Signals) -> None:
    pids = processes()
    for pid in pids:
        os.kill(pid, by)
    await until(lambda: not any(map(is_there, pids)))


@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
async def test_an_endless_script_does_not_block_other_clients(keys: list[str]) -> None:
    values = ValuesInMemory()
    other = RedisClient(values)
    replies: list[bytes] = []

    async def ask() -> None:
        replies.append(await RedisClient(values).ask("EVAL", ENDLESS, len(keys), *keys))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        nursery.start_soon(ask)
        await trio.lowlevel.checkpoint()
        for _ in range(100):
            await other.ask("INCR", "n")
        assert replies == []
        while len(replies) < 2:
            await end_processes(signal.SIGPROF)  # The kernel does so at the limit of CPU time.
            await trio.sleep(0.01)
    assert {*replies} == {b"-ERR the script takes too long\r\n"}
    assert await other.ask("EVAL", "return redis.call('incr', 'n')", 1, "n") == b":101\r\n"


@pytest.mark.parametrize(
    ("by", "reason", "counted"),
    [
        (signal.SIGKILL, b"needs too much memory, or crashed Lua", {}),
        (signal.SIGALRM, b"takes too long", {RedisLimit.SCRIPT_TIME: 1}),
    ],
)
async def test_a_script_whose_process_is_killed_gets_an_error_and_the_next_one_runs(
    by: signal.Signals, reason: bytes, counted: dict[RedisLimit, int]
) -> None:
    client = RedisClient()
    assert await client.ask("EVAL", "return 1", 0) == b":1\r\n"
    await end_processes(signal.SIGKILL)
    assert await client.ask("EVAL", "return 2", 0) == b":2\r\n"
    replies: list[bytes] = []

    async def ask() -> None:
        replies.append(await client.ask("EVAL", ENDLESS, 1, "a"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        while not replies:  # A first try may be abandoned, so that its end does not matter.
            await trio.sleep(0.05)
            await end_processes(by)
    assert replies[0].startswith(b"-ERR the script " + reason)
    assert client.client.counters.beyond_limits == counted
    assert await client.ask("EVAL", "return 3", 0) == b":3\r\n"


async def test_scripts_with_values_in_their_texts_do_not_fill_the_memory() -> None:
    client = RedisClient()
    for number in range(500):
        reply = await client.ask("EVAL", f"error('{number} {'x' * 200_000}')", 0)
        assert reply.startswith(b"-ERR user_script:1: %d xxx" % number)
    assert await client.ask("EVAL", "return 7", 0) == b":7\r\n"


async def test_a_client_that_is_gone_leaves_its_process_to_others() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    script = "while redis.call('incr', KEYS[1]) > 0 do end"
    for number in range(3 * PROCESSES_MAX):
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.ask, "EVAL", script, 1, "a")
                await trio.lowlevel.checkpoint()
                scope.cancel()
        assert await client.ask("EVAL", f"return {number}", 1, "a") == b":%d\r\n" % number
    assert len(processes()) <= PROCESSES_MAX
    assert await client.ask("EXISTS", "a") == b":0\r\n"


async def test_random_numbers_differ_between_runs() -> None:
    client = RedisClient()
    drawn = {await client.ask("EVAL", "return math.random(1e9)", 1, "a") for _ in range(20)}
    assert len(drawn) > 15


async def test_no_script_starts_while_scripts_have_used_up_the_turn_of_the_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(runner, "BUSY_S_MAX", 1e-9)
    monkeypatch.setattr(runner, "SCRIPT_SLICE_S", 60.0)
    script = script_of(b"return redis.call('ping')")
    turns, seen = 0, list[int]()

    async def count_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async with running_tasks(count_turns):
        for _ in range(20):
            await run_in_time_slices(
                runner.run(script, [], [], 0, lambda words: seen.append(turns))
            )
    assert len({*seen}) == 20


async def test_the_process_of_a_script_that_was_abandoned_runs_the_next_one() -> None:
    await end_processes(signal.SIGKILL)
    client = RedisClient()
    await client.ask("SET", "text", "a")
    assert await client.ask("EVAL", "return 1", 0) == b":1\r\n"
    before = processes()
    for number in range(20):  # The command fails while the script waits for the next one.
        script = f"redis.call('lpop', 'text') return redis.call('get', {number})"
        assert (await client.ask("EVAL", script, 0)).startswith(b"-WRONGTYPE")
    assert processes() == before


def test_a_node_that_has_run_a_script_leaves_no_socket_unclosed_at_its_exit() -> None:
    program = (
        "import trio\n"
        "from meshlb.redis.scripts import library, runner\n"
        "from meshlb.redis.time_slices import run_in_time_slices\n"
        "trio.run(run_in_time_slices, runner.check(library.script_of(b'return 1')))\n"
    )
    argv = [sys.executable, "-W", "error", "-c", program]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


async def test_a_process_that_runs_out_of_memory_outside_lua_is_counted() -> None:
    client = RedisClient()
    await end_processes(signal.SIGKILL)
    await client.ask("EVAL", "return 1", 0)
    (pid,) = processes()
    statm = await trio.Path(f"/proc/{pid}/statm").read_text()
    size_bytes = int(statm.split()[0]) * resource.getpagesize()
    resource.prlimit(pid, resource.RLIMIT_AS, (size_bytes + 2**24,) * 2)
    text = "local s = ('x'):rep(2^20) local r = {} for i = 1, 8 do r[i] = s end return r"
    assert b"or crashed Lua" in (await client.ask("EVAL", text, 0))[:99]
    assert client.client.counters.beyond_limits == {RedisLimit.SCRIPT_MEMORY: 1}


async def test_a_script_process_finds_the_libraries_of_the_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", "/opt/python/lib")
    await end_processes(signal.SIGKILL)
    assert await RedisClient(ValuesInMemory()).ask("EVAL", "return 1", 0) == b":1\r\n"
    (pid,) = processes()
    environment = await trio.Path(f"/proc/{pid}/environ").read_bytes()
    assert b"LD_LIBRARY_PATH=/opt/python/lib" in environment.split(b"\0")
