"""Redis' own tests of the commands that are served, against real nodes.

They need the source of Redis 7.0, which is no part of this repository, and tclsh. With Debian:

    export MESHLB_TEST_REDIS="$(.ci/redis-source)"

One node answers them: what several nodes make of the same commands, our own tests show.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from meshlb.redis.commands.dispatch import COMMANDS
from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import accepts, require, tool
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.ports import free_port

SOURCE = os.environ.get("MESHLB_TEST_REDIS", "")

NOT_SERVED = "a command within a procedure of the test is not served"
SEVERAL_KEYS = "several keys are not changed at once"
OWN_WORDS = "the error names the limit that a node has"
ANY = "of several clients that wait for an item, any may get it"
LONG = "it takes tens of thousands of requests, as do tests that are called a fuzz or stress test"
LATER = "who waits is served right after the change, and not as a part of it"

UNITS = {
    "unit/expire": {},
    "unit/keyspace": {},
    "unit/multi": {
        "MULTI and script timeout": NOT_SERVED,
        "EXEC and script timeout": NOT_SERVED,
        "MULTI-EXEC body and script timeout": NOT_SERVED,
        "just EXEC and script timeout": NOT_SERVED,
        "MULTI with SAVE": NOT_SERVED,
        "MULTI with config error": NOT_SERVED,
    },
    "unit/protocol": {
        "Out of range multibulk length": OWN_WORDS,
        "Out of range multibulk payload length": OWN_WORDS,
        "Non-number multibulk payload length": OWN_WORDS,
    },
    "unit/quit": {},
    "unit/scan": {},
    "unit/scripting": {
        "EVAL - SELECT inside Lua should not affect the caller": "a script stays in its database",
        "SORT BY <constant> output gets ordered for scripting": "a set has no order there either",
        "SORT BY <constant> with GET gets ordered for scripting": SEVERAL_KEYS,
        "Script with RESP3 map": "scripts get replies as in RESP2",
        "Timedout read-only scripts can be killed by SCRIPT KILL": "others are served meanwhile",
        "Timedout script link is still usable after Lua returns": "a script has 20,000 commands",
        "not enough good replicas": NOT_SERVED,
        "reject script do not cause a Lua stack leak": NOT_SERVED,
        "LUA redis.error_reply API": NOT_SERVED,
        "LUA redis.error_reply API with empty string": NOT_SERVED,
        "LUA redis.status_reply API": NOT_SERVED,
    },
    "unit/type/hash": {},
    "unit/type/incr": {},
    "unit/type/list": {
        "client unblock tests": NOT_SERVED,
    },
    "unit/type/list-3": {},
    "unit/type/set": {},
    "unit/type/stream": {
        "XADD with LIMIT consecutive calls": "other numbers of entries go together",
        "XTRIM with LIMIT delete entries no more than limit": "the same",
    },
    "unit/type/string": {"Very big payload in GET/SET": "a value may have at most 1 MiB"},
    "unit/type/zset": {},
}
"""The files, and what is different on purpose: the name of a test, and the reason."""

LEFT_OUT = {
    "BRPOPLPUSH with multiple blocked clients": ANY,
    "BLMPOP with multiple blocked clients": ANY,
    "BZMPOP with multiple blocked clients": ANY,
    "Linked LMOVEs": LATER,
    "Circular BRPOPLPUSH": LATER,
    "BRPOPLPUSH does not affect WATCH while still blocked": LATER,
    "SCAN regression test for issue #4906": LONG,
    "ZSET skiplist order consistency when elements are moved": LONG,
    "SETNX against expired volatile key": LONG,
    "EVAL - cmsgpack pack/unpack smoke test": (
        "on a slow machine it takes more processor time than a script has; test_formats.py packs as"
        " much without that limit"
    ),
}
"""Tests that pass at times, wait for ever, or take long, and why."""

SKIPPED = """
    if {$name in $::env(LEFT_OUT) || [regexp -nocase {fuzz|stress} $name]} {
        send_data_packet $::test_server_fd ignore "$name: is left out"
        return
    }
    set called [regexp -all -inline -nocase {(?:\\mr|\\$rd?\\d?)\\s+(?:-?\\d+\\s+)?[a-z]+} $code]
    foreach word [regexp -all -inline {[A-Za-z]+} $called] {lappend words $word}
    foreach word [regexp -all -inline {[A-Za-z]{5,}} "$name $code"] {
        if {$word ni {lindex lrange linsert}} {lappend words $word}
    }
    foreach word $words {
        if {[string toupper $word] in $::env(UNSERVED)} {
            send_data_packet $::test_server_fd ignore "$name: $word is not served"
            return
        }
    }
"""
"""Put into the procedure that runs a test: whole tests are left out for one unknown command. Some
of Redis' commands are words of Tcl, too."""


def own_copy(folder: Path) -> Path:
    """The tests, without what they ask of the configuration of a Redis."""
    shutil.copytree(Path(SOURCE) / "tests", folder / "tests", symlinks=True)
    server = folder / "tests" / "support" / "server.tcl"
    text = server.read_text()
    text = text.replace("    r function flush\n", "")
    text = text.replace("[lindex [r config get $param] 1]", '""')
    server.write_text(text.replace("r config set $param $val", "catch {r config set $param $val}"))
    util = folder / "tests" / "support" / "util.tcl"
    text = util.read_text().replace("set usage [r memory usage $key]", "return 1")
    text = text.replace("set mayfail 0", "set mayfail 1")
    util.write_text(re.sub(r"\[s (?:0|\$idx) blocked_clients\] \S+ \S+", "[after 100] eq {}", text))
    test = folder / "tests" / "support" / "test.tcl"
    head = "proc test {name code {okpattern undefined} {tags {}}} {"
    assert head in test.read_text()
    test.write_text(test.read_text().replace(head, head + SKIPPED))
    for unit in (folder / "tests" / "unit").rglob("*.tcl"):
        text = unit.read_text(errors="surrogateescape")
        text = re.sub(r"^(\s*)(r config set \S+ \S+)$", r"\1catch {\2}", text, flags=re.MULTILINE)
        text = re.sub(r"\[lindex \[r config get (\S+)\] 1\]", '""', text)
        text = text.replace("foreach is_eval {0 1}", "foreach is_eval {1}")  # There is no FCALL.
        unit.write_text(text, errors="surrogateescape")
    return folder


def unserved(folder: Path) -> str:
    """The names of Redis' other commands."""
    port = free_port()
    redis = Child(
        "redis", [tool("redis-server"), "--port", str(port), "--save", ""], folder / "redis.log"
    )
    redis.start()
    wait_until(lambda: accepts(port), "redis-server accepts")
    command = [tool("redis-cli"), "-p", str(port), "COMMAND", "LIST"]
    names = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    redis.kill()
    served = {name.partition("|")[0] for name in COMMANDS}
    return " ".join(sorted({name.upper() for name in names} - served))


def left_out(folder: Path) -> dict[str, str]:
    """What the tests look at to know which of them are left out."""
    names = " ".join(f"{{{name}}}" for name in LEFT_OUT)
    return {"UNSERVED": unserved(folder), "LEFT_OUT": names}


@pytest.mark.skipif(not SOURCE, reason="MESHLB_TEST_REDIS names no source of Redis")
@pytest.mark.parametrize("unit", UNITS)
def test_the_tests_of_redis_pass(unit: str, start_mesh: StartMesh, tmp_path: Path) -> None:
    require("tclsh", "redis-server")
    port = free_port()
    start_mesh(plain=1, size=1, redis_port=port).wait_for_votes()
    folder = own_copy(tmp_path / "suite")
    tags = "-slow -needs:repl -needs:debug -needs:save -needs:config-maxmemory -needs:reset"
    suite = subprocess.run(
        [
            tool("tclsh"),
            "tests/test_helper.tcl",
            "--host",
            "127.0.0.1",
            "--port",
            str(port),
            "--baseport",
            str(free_port()),
            "--ignore-encoding",
            "--ignore-digest",
            "--durable",
            "--dont-clean",
            "--clients",
            "1",
            "--tags",
            tags,
            "--single",
            unit,
        ],
        cwd=folder,
        env={**os.environ, **left_out(tmp_path)},
        capture_output=True,
        text=True,
        errors="replace",
    )
    output = re.sub(r"\x1b\[[\d;]*m", "", suite.stdout)
    passed = re.findall(r"^\[ok\]: (.*) \(\d+ ms\)$", output, re.MULTILINE)
    found = re.findall(r"^\[err\]: (.*) in tests/\S+\n((?:(?!\[).*\n)*)", output, re.MULTILINE)
    failed = {name: reason for name, reason in found if name not in UNITS[unit]}
    took = re.findall(r"^\[ok\]: (.*) \((\d{4,}) ms\)$", output, re.MULTILINE)
    print(*(f"{ms} ms: {name}" for name, ms in took), sep="\n")
    assert passed, output[-2_000:]
    assert failed == {}
    assert {name for name, _ in found} == UNITS[unit].keys(), "listed, though they pass"
