import json
import os
import re
from dataclasses import replace

import pytest
from rich.console import Console

from meshlb.cli.client import AdminClient
from meshlb.cli.inspect import show
from meshlb.model import BackendState
from meshlb.views import (
    CertificateView,
    FloatingAddressView,
    PubsubView,
    ValuesView,
    WorkerView,
)
from tests.fakes.node import SYNC, FakeNode
from tests.unit.cli.conftest import Invoke, one_line

WORKERS = (
    WorkerView(number=1, pid=7, accepting=True, connections=3, tunnels=2, restarts=0),
    WorkerView(number=2, pid=None, accepting=False, connections=0, tunnels=0, restarts=4),
)
VALUES = ValuesView(
    keys=1_234,
    size_bytes=13 << 20,
    room_bytes=256 << 20,
    written=True,
    reason="",
    voters=("lb-1", "lb-2"),
    in_sync=True,
)
CERTIFICATE = CertificateView(
    names=("shop.example", "www.shop.example"),
    ends="2026-04-01T00:00:00Z",
    next_order="2026-03-01T00:00:00Z",
    ordered_by="",
    failures=0,
    reason="",
)
NO_CERTIFICATE = replace(CERTIFICATE, ends=None, ordered_by="lb-2", reason="dns: no A record")
AT_LB_2 = FloatingAddressView(
    holder="lb-2", since="2026-01-02T03:04:05+00:00", why_not="no such network"
)


@pytest.mark.parametrize(
    ("name", "value", "said"),
    [
        ("unready", "waiting for the table", "no: waiting for the table"),
        ("unmet", ("10.0.0.3:7946",), "in a minority: no node answered at 10.0.0.3:7946"),
        ("disk_trouble", "full", "cannot be saved: full; 1,234 records are only in memory"),
        ("workers", WORKERS, "1 of 2 accepting; clients per worker: 5, 0; restarts: 4"),
        ("pubsub", PubsubView(address="a:1", clients=2, subscriptions=4), "a:1, 2 clients with 4"),
        ("values", VALUES, "1,234 in the cluster, 13 MiB of 256 MiB; voters: lb-1, lb-2"),
        ("values", replace(VALUES, in_sync=False, size_bytes=700), "700 B of 256 MiB; voters"),
        ("values", replace(VALUES, in_sync=False), "lb-2; catching up"),
        ("values", replace(VALUES, written=False, reason="full"), "does not vote: full"),
        (
            "certificates",
            (CERTIFICATE,),
            "www.shop.example valid until 2026-04-01 00:00:00 UTC;",
        ),
        ("certificates", (CERTIFICATE,), "the next one will be ordered at 2026-03-01 00:00:00 UTC"),
        ("certificates", (NO_CERTIFICATE,), "a self-signed or an earlier one; lb-2 is ordering"),
        ("certificates", (NO_CERTIFICATE,), "for shop.example, www.shop.example: dns: no A record"),
        (
            "addresses",
            {"a": AT_LB_2},
            "at lb-2 since 2026-01-02 03:04:05 UTC; this node cannot take it: no such",
        ),
        ("addresses", {"a": FloatingAddressView(holder=None, why_not="")}, "at no node"),
        ("unserved_pools", {"app": "Nobody is served"}, "not served Nobody is served; since"),
        (
            "backends_down",
            {"app": ("s1", "s2", "s3", "s4"), "api": ("a1",)},
            "backends down Backends s1, s2, s3 and 1 more of pool app are down",
        ),
    ],
)
def test_status_says_what_the_node_knows(
    ask: Invoke, node: FakeNode, name: str, value: object, said: str
) -> None:
    assert said not in " ".join(ask("status").stdout.split())
    setattr(node, name, value)
    node.quorate = name != "unmet"
    assert said in " ".join(ask("status").stdout.split())


@pytest.mark.parametrize(
    ("words", "printed"),
    [
        ("status", "lb-1 | shop | 2 alive, 1 dead | equal to that of lb-2 as of 3 s ago | 8080"),
        (
            "members",
            "lb-1 (this node) | lb-2 | in sync as of 3 s ago | lb-3 | 1 min 30 s | unk",
        ),
        ("pools", "app | s1 | other | x1"),
        ("heals", "2026-01-02 03:04:05 UTC | lb-2 | " + "ab" * 16 + " | s1 → s2"),
        ("pins --pool app --backend s2", "bob"),
        ("explain --pool app alice", "s1 (up) of pool app | lb-2 | quorate | from s2: s2 is down"),
    ],
)
def test_a_command_prints_what_the_node_answers(ask: Invoke, words: str, printed: str) -> None:
    result = ask(*words.split())
    assert result.exit_code == 0
    assert re.search(".*".join(map(re.escape, printed.split(" | "))), result.stdout, re.DOTALL)


def test_pools_and_pins_can_be_narrowed(ask: Invoke) -> None:
    assert "x1" not in ask("pools", "--pool", "app").stdout
    assert "alice" not in ask("pins", "--pool", "app", "--backend", "s2").stdout


def test_pools_says_who_has_put_a_backend_out_of_service_and_when(
    ask: Invoke, node: FakeNode
) -> None:
    node.states["s1"] = BackendState.DRAINING
    node.states["s2"] = BackendState.UP
    printed = ask("pools", "--pool", "app").stdout
    assert "set by an operator at lb-2, 2026-01-02 03:04:05 UTC" in printed
    assert printed.count("at lb-2") == 1


def test_heals_names_only_some_keys_unless_asked_for_all(ask: Invoke, node: FakeNode) -> None:
    node.moves = 30
    assert ask("heals").stdout.count("s1 → s2") == show.MOVES_SHOWN
    assert "20 more" in ask("heals").stdout
    assert ask("heals", "--all").stdout.count("s1 → s2") == 30
    node.moves = -1
    assert ask("heals").stdout == "no partition has ended since lb-1 started, 12 s ago\n"


def test_explain_says_which_route_a_url_takes(ask: Invoke) -> None:
    def said(url: str) -> str:
        result = ask("explain", "--url", url)
        assert result.exit_code == 0, result.stderr
        return result.stdout.strip()

    assert said("https://shop.example/x") == "listener web, route /x → pool other"
    assert said("https://shop.example/") == "listener web, any host and path → pool app"
    moved = "listener web, route old.example → 308, to https://new.example/"
    assert said("https://old.example/") == moved
    assert said("https://shop.example/admin") == "listener web, route /admin → 403, refused"
    assert said("https://two.example/").splitlines()[-1] == "listener inner, no route → 404"


def test_explain_takes_the_pool_of_a_key_from_the_url(ask: Invoke) -> None:
    result = ask("explain", "alice", "--url", "https://shop.example/")
    assert "any host and path → pool app" in result.stdout
    assert "s1 (up) of pool app" in result.stdout
    told = json.loads(ask("explain", "--json", "alice", "--url", "https://shop.example/").stdout)
    assert told["backend"] == "s1"


def test_explain_needs_a_key_or_a_url_that_leads_to_one_pool(ask: Invoke) -> None:
    for arguments, message in (
        ([], "name the KEY of a session, or a URL with --url, or both"),
        (["--url", "shop"], "`url`: expected http://HOST/PATH"),
    ):
        assert one_line(ask("explain", *arguments)).endswith(message)
    result = ask("explain", "alice", "--url", "https://two.example/")
    assert result.exit_code == 2
    assert "name the pool with --pool" in result.stderr
    assert "app at web, none at inner" in result.stderr


def test_a_key_of_any_bytes_is_explained(ask: Invoke, node: FakeNode) -> None:
    key = os.fsdecode(b"a\xff&b=%20+c")
    node.pinned[key] = "s2"
    assert "s2 (up) of pool app" in ask("explain", "--pool", "app", key).stdout
    assert ask("unpin", "--pool", "app", key).exit_code == 0


@pytest.mark.parametrize(
    ("arguments", "key"),
    [
        (["status"], "node"),
        (["members"], "members"),
        (["pools"], "pools"),
        (["pins"], "pins"),
        (["heals"], "heals"),
        (["explain", "--pool", "app", "alice"], "backend"),
    ],
)
def test_json_is_the_nodes_answer(ask: Invoke, arguments: list[str], key: str) -> None:
    command, *rest = arguments
    assert key in json.loads(ask(command, "--json", *rest).stdout)


def test_no_node_writes_anything_but_text_to_a_terminal(ask: Invoke, node: FakeNode) -> None:
    evil = "\x1b]0;evil\x07\x9b2J\u202e"
    node.unready = node.disk_trouble = evil
    for form in ((), ("--json",)):
        told = ask("status", *form).stdout
        assert "evil" in told
        assert told.replace("\n", "").isprintable()
    assert json.loads(told)["reason"] == evil


def test_members_adds_load_and_condition_after_the_columns_that_scripts_read(
    ask: Invoke, node: FakeNode, capsys
) -> None:
    _, member, _ = node.members()
    plain = ask("members").stdout.splitlines()[2].split()
    load = {"requests_per_s": 2, "connections": 7, "cpu_cores": 0.5}
    show.members([replace(member, condition="drained", **load)])
    drained = capsys.readouterr().out.splitlines()[1].split()
    assert (plain[1], plain[-4]) == ("alive", member.boot_id)
    assert drained == [*plain[:-3], "2.0", "7", "50%", "drained"]


@pytest.mark.parametrize("version", ["0.7.1", "0.7.1.dev0"])
def test_members_shows_the_version_at_80_columns(node: FakeNode, capsys, version: str) -> None:
    listed = [replace(each, version=version, condition="drained") for each in node.members()]
    Console(width=80).print(show.members_table(listed))
    shown = capsys.readouterr().out
    assert version in next(line for line in shown.splitlines() if "(this node)" in line)
    assert "drained" in shown
    assert "a wider terminal also shows: incarnation, boot id" in shown


def test_members_says_how_the_last_comparison_ended(ask: Invoke, monkeypatch) -> None:
    assert "in sync as of 3 s ago" in ask("members").stdout
    monkeypatch.setitem(SYNC, "lb-2", replace(SYNC["lb-2"], differing_keys=4))
    assert "4 keys differed" in ask("members").stdout


def test_explain_finds_the_pool_of_a_key_by_the_clients_address(ask: Invoke, monkeypatch) -> None:
    sources = set()
    get = AdminClient.get

    def recording_get(self, path, **params):
        if path == "/v1/routes":
            sources.add(params.get("client"))
        return get(self, path, **params)

    monkeypatch.setattr(AdminClient, "get", recording_get)
    ask("explain", "alice", "--url", "https://shop.example/", "--from", "10.0.0.9")
    assert sources == {"10.0.0.9"}
