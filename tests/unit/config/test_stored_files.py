"""Files with removed options are refused with the step to take; stored ones are migrated."""

import tomllib
from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.stored_files import migrated_files
from meshlb.core.configuration.common_file import AttachedFile, PushedFile
from meshlb.errors import ConfigError
from meshlb.model import NodeName
from meshlb.node.config.stored_push import migrated_push
from tests.unit.config.samples import ONCE_TOLERATED

POOL = '[pool.app]\nhealth = false\nbackend = [{ name = "a", address = "127.0.0.1:9" }]\n'
LISTENER = '[[listener]]  # Logs.\nname = "a"\nbind = "127.0.0.1:514"\npool = "app"\n'
UDP = f'{POOL}{LISTENER}protocol = "udp"\n'


def migrated(text: str) -> str:
    return migrated_files({"node.toml": text.encode()}, main="node.toml")["node.toml"].decode()


def fault_of(text: str) -> str:
    with pytest.raises(ConfigError) as refusal:
        parse(text, directory=Path("/"))
    (fault,) = refusal.value.faults
    return fault


@pytest.mark.parametrize("line", ONCE_TOLERATED)
def test_an_option_of_another_protocol_is_refused_and_migrated_away(line: str) -> None:
    fault = fault_of(f"{UDP}{line}\n")
    assert fault.startswith(f"listener[0].{line.split()[0]}: ")
    assert fault.endswith("remove it")
    assert migrated(f"{UDP}{line}\n") == UDP
    assert migrated(f"{POOL}{LISTENER}{line}\n") == f"{POOL}{LISTENER}{line}\n"


@pytest.mark.parametrize(
    "node",
    [
        '[node]\nkernel_relay = "off"\n#0.11: ephemeral = true\nworkers = 2\n',
        'node = { kernel_relay = "auto", workers = 2 }\n',
        'node = { workers = 2, kernel_relay = "auto" }\n',
        'node.kernel_relay = "required"\nnode.workers = 2\n',
    ],
)
def test_the_kernel_relay_is_refused_and_migrated_away(node: str) -> None:
    assert fault_of(node + UDP).endswith("had no effect, so delete this line")
    settings = parse(migrated(node + UDP), directory=Path("/"))
    assert (settings.node.workers, settings.node.ephemeral) == (2, "ephemeral" in node)


@pytest.mark.parametrize(
    "text",
    [
        f'[pubsub]\nbind = "127.0.0.1:6379"\nlimit = {{ connections = 4 }}\n{UDP}',
        f'[pubsub]\nbind = "127.0.0.1:6379"\n{UDP}[pubsub.limit]\nconnections = 4',
        f'pubsub = {{ bind = "127.0.0.1:6379", limit = {{ connections = 4 }} }}\n{UDP}',
        f'pubsub.bind = "127.0.0.1:6379"\npubsub.limit.connections = 4\n{UDP}',
    ],
)
def test_pubsub_is_refused_and_becomes_redis_without_sessions(text: str) -> None:
    assert fault_of(text).endswith("rename this table to [redis], and add `sessions = false`")
    redis = {"bind": "127.0.0.1:6379", "limit": {"connections": 4}, "sessions": False}
    assert tomllib.loads(migrated(text)) == tomllib.loads(UDP) | {"redis": redis}
    assert "# Logs." in migrated(text)


def test_a_subtable_that_stands_apart_from_its_listener_is_migrated_away() -> None:
    text = f'{LISTENER}protocol = "udp"\n{POOL}'
    assert migrated(f'{text}[listener.headers]\nremove_request = ["a"]\n') == text
    parts = f"[listener.headers.set_request]\n{POOL}[listener.headers.set_response]\n"
    assert migrated(text.replace(POOL, parts)) == text


def test_a_listener_in_another_file_has_the_protocol_of_the_main_one() -> None:
    own = b'[[listener]]\nname = "a"\nmax_connections = 5\n'
    files = {"own": own + b"[listener.headers]\n", "node.toml": UDP.encode(), "key": b"\xff\0"}
    assert migrated_files(files, main="node.toml") == files | {"own": own}


def test_utf_16_is_converted_in_the_files_that_a_node_parses_but_not_in_pages() -> None:
    texts = {
        "node.toml": 'include = ["conf.d/*.toml"]\n[node]\nown_file = "./own.toml"\n',
        "conf.d/a.toml": '[[listener]]\nroutes = [{ users_file = "users", file = "busy.html" }]',
        "own.toml": '[admin]\ntoken_file = "/etc/meshlb/token"  # schön\n',
        "users": "ann:hash\n",
        "token": "secret\r\n",
    }
    page = {"busy.html": "<p>Busy</p>".encode("utf-16")}
    stored = {name: text.encode("utf-16") for name, text in texts.items()} | page
    expected = {name: text.encode() for name, text in texts.items()} | page
    assert migrated_files(stored, main="node.toml") == expected


def test_a_stored_push_in_utf_16_equals_the_same_push_in_utf_8() -> None:
    def push(encoding: str) -> PushedFile:
        main = 'include = ["a.toml"]\n[[listener]]\nroutes = [{ users_file = "users" }]\n'
        texts = {"a.toml": POOL, "users": "ann:hash\n"}
        attached = {name: AttachedFile(text.encode(encoding), 1) for name, text in texts.items()}
        return PushedFile.of(
            bytes(16),
            main.encode(encoding),
            by="ann",
            asked=NodeName("lb1"),
            attachments=attached,
            included=["a.toml"],
        )._replace(is_tracked=False)  # As 0.10.0 has stored it.

    assert migrated_push(push("utf-16")) == push("utf-8")
