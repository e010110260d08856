"""Runs `docs/examples/group.py`, the recipe of `docs/groups.md`, against real nodes."""

import itertools
import json
import os
import runpy
import select
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
from redis import AuthenticationError, Redis

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import PYTHON, REPOSITORY, Child, wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.network import Host, Network
from tests.peers.harness.recipes import code, put
from tests.peers.harness.upgrades import upgrade

PAGE = REPOSITORY / "docs" / "groups.md"
PROGRAM = REPOSITORY / "docs" / "examples" / "group.py"
RECIPE = runpy.run_path(str(PROGRAM))

TYPING_PAUSE_S = 0.25
BACKLOG_LINES_MAX = 20
"""Without this limit, the lines that a busy machine has yet to send would pile up for ever."""


class Chat(Child):
    """The program on a host of its own. Numbered lines are typed into it all the time."""

    def __init__(self, name: str, host: Host, nodes: Sequence[Node], folder: Path) -> None:
        self.host = host
        self.typed: list[str] = []
        self._printed = folder / f"{name}.events"
        self._printed.touch()
        keyboard = folder / f"{name}.input"
        os.mkfifo(keyboard)
        urls = [f"redis://:PASSWORD@{node.place.address}:6379" for node in nodes]
        shell = ["sh", "-c", f'exec "$@" < {keyboard} > {self._printed}', "sh"]
        argv = [*shell, PYTHON, str(PROGRAM), "shop", name, *urls]
        super().__init__(name, argv, folder / f"{name}.log", place=host)
        self.start()
        self._input = keyboard.open("wb", buffering=0)
        self._is_silent = threading.Event()
        self._typist = threading.Thread(target=self._type, daemon=True)
        self._typist.start()

    def _type(self) -> None:
        with suppress(BrokenPipeError):  # The test has killed the program.
            while not self._is_silent.wait(TYPING_PAUSE_S):
                echoed = self._printed.read_text().count(f'"text": "{self.name} ')
                if len(self.typed) - echoed >= BACKLOG_LINES_MAX:
                    continue
                self.typed.append(f"{self.name} {len(self.typed)}")
                self._input.write(f"{self.typed[-1]}\n".encode())

    def close(self) -> None:
        """End the input, at which the program leaves."""
        self._is_silent.set()
        self._typist.join()
        self._input.close()

    def events(self) -> list[dict[str, Any]]:
        *lines, _unfinished = self._printed.read_text().split("\n")
        return [json.loads(line) for line in lines]

    def members(self) -> list[str]:
        return [name_of(member) for event in self.events()[-1:] for member in event["members"]]

    def messages(self, sender: Chat) -> list[str]:
        sent = (event for event in self.events() if name_of(event["member"]) == sender.name)
        return [event["text"] for event in sent if event["kind"] == "message"]

    def changes(self, member: Chat) -> list[str]:
        own = (event for event in self.events() if name_of(event["member"]) == member.name)
        return [event["kind"] for event in own if event["kind"] != "message"]


def name_of(member: str) -> str:
    return member.partition("#")[0]


def start_strict_cluster(network: Network, folder: Path) -> Mesh:
    tables = '[redis]\nbind = "0.0.0.0:6379"\npassword_file = "redis-password"'
    plan = Plan(secret=new_secret(), tables=lambda _: tables)
    mesh = Mesh(folder, plan, places=[network.host() for _ in range(3)])
    for node in mesh.nodes:
        (node.folder / "redis-password").touch(mode=0o600)
        (node.folder / "redis-password").write_text("PASSWORD")
    mesh.start_voting()
    return mesh


def wait_until_group_is(chats: Sequence[Chat], when: str) -> None:
    """Wait until these members list only each other, and get each other's new messages."""
    names = sorted(chat.name for chat in chats)

    def are_lists_right() -> bool:
        return all(chat.members() == names for chat in chats)

    def do_all_hear_all() -> bool:
        pairs = itertools.product(chats, awaited.items())
        return all(text in chat.messages(sender) for chat, (sender, text) in pairs)

    lists_s = wait_until(are_lists_right, f"all list {names} {when}")
    awaited = {chat: f"{chat.name} {len(chat.typed)}" for chat in chats}
    messages_s = lists_s + wait_until(do_all_hear_all, f"all hear all {when}")
    wait_until(are_lists_right, f"all still list {names} {when}")
    print(f"{when}: lists are right in {lists_s:.1f} s, messages arrive in {messages_s:.1f} s")


def assert_one_history(witness: Chat, others: Sequence[Chat]) -> None:
    """Check that each member got an unbroken part of the witness's events, from its own join on."""
    history = witness.events()
    for chat in others:
        events = chat.events()
        assert (events[0]["kind"], name_of(events[0]["member"])) == ("joined", chat.name)
        start = history.index(events[0])
        assert events == history[start : start + len(events)]


def test_members_get_one_history_through_a_kill_an_upgrade_and_partitions(tmp_path: Path) -> None:
    with Network() as network, ExitStack() as stack:
        mesh = start_strict_cluster(network, tmp_path)
        node_hosts = network.hosts[:]

        def join(name: str, first_node: int) -> Chat:
            nodes = mesh.nodes[first_node:] + mesh.nodes[:first_node]
            return stack.enter_context(closing(Chat(name, network.host(), nodes, tmp_path)))

        ann = join("ann", 0)
        wait_until_group_is([ann], "after the first join")
        bob, cid = join("bob", 1), join("cid", 2)
        wait_until_group_is([ann, bob, cid], "after two more joins")

        network.cut(node_hosts[2:], node_hosts[:2])
        wait_until_group_is([ann, bob, cid], "while cid's node is in a minority")
        assert "trying the next node" in cid.output()
        network.heal()
        mesh.wait_ready()
        mesh.wait_for_votes()

        mesh.nodes[0].kill()
        wait_until_group_is([ann, bob, cid], "after the kill of ann's node")
        mesh.start_again(mesh.nodes[:1])
        mesh.wait_for_votes()

        dot = join("dot", 2)
        wait_until_group_is([ann, bob, cid, dot], "after a late join")
        network.cut([node_hosts[2], dot.host], [*node_hosts[:2], ann.host, bob.host, cid.host])
        wait_until_group_is([ann, bob, cid], "while dot is cut off with its node")
        network.heal()
        wait_until_group_is([ann, bob, cid, dot], "after dot's return")
        mesh.wait_ready()

        for node in mesh.nodes:
            upgrade(node)
        wait_until_group_is([ann, bob, cid, dot], "after a rolling upgrade")

        cid.kill()
        wait_until_group_is([ann, bob, dot], "after the kill of cid")
        for chat in (dot, bob, ann):
            chat.close()
            assert chat.wait() == 0

    assert_one_history(ann, [bob, cid, dot])
    for chat in (ann, bob, dot):
        assert ann.messages(chat) == chat.typed
        assert chat.changes(chat)[-1] == "left"
    assert ann.messages(cid) == cid.typed[: len(ann.messages(cid))]
    assert ann.changes(cid)[-1] == "died"
    assert dot.changes(dot)[:3] == ["joined", "died", "joined"]
    for chat in (ann, bob, cid, dot):
        print(f"{chat.name}: {len(ann.messages(chat))} messages, {', '.join(ann.changes(chat))}")


class LossyRelay:
    """Relays clients to a node, and loses the first reply to each write to the log."""

    def __init__(self, node: tuple[str, int]) -> None:
        self.lost = 0
        self._node = node
        self._requests: set[bytes] = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"redis://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._relay, args=(client,), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._node) as node:
            loses_reply = False
            while True:
                (source, *_), _, _ = select.select([client, node], [], [])
                chunk = source.recv(65_536)
                if not chunk:
                    return
                if source is client:
                    loses_reply = b"XADD" in chunk and chunk not in self._requests
                    self._requests.add(chunk)
                    node.sendall(chunk)
                elif loses_reply:
                    self.lost += 1
                    return
                else:
                    client.sendall(chunk)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


@pytest.fixture
def node(start_values: StartMesh) -> tuple[str, int]:
    """The Redis address of a single node."""
    mesh = start_values(size=1, mode="strict")
    return mesh.nodes[0].redis_host, mesh.plan.redis_port


def url_of(node: tuple[str, int]) -> str:
    return f"redis://{node[0]}:{node[1]}"


def member_at(url: str, name: str, **options: int) -> Any:
    return RECIPE["Member"](RECIPE["Nodes"]([url]), "shop", name, **options)


def story(events: Iterator[Any]) -> list[str]:
    return [f"{name_of(event.member)}: {event.text or event.kind}" for event in events]


def test_a_join_a_message_and_a_leave_whose_replies_are_lost_happen_once(
    node: tuple[str, int],
) -> None:
    ann = member_at(url_of(node), "ann")
    with closing(LossyRelay(node)) as relay:
        bob = member_at(relay.url, "bob")
        bob.send("hello")
        bob.send("hello")
        bob.leave()
        ann.leave()
        assert relay.lost == 4
        of_bob = ["bob: joined", "bob: hello", "bob: hello", "bob: left"]
        assert story(bob.events()) == of_bob
    assert story(ann.events()) == ["ann: joined", *of_bob, "ann: left"]


def test_a_late_member_skips_the_repetition_of_a_message_from_before_its_join(
    node: tuple[str, int],
) -> None:
    ann = member_at(url_of(node), "ann")
    ann.send("early")
    bob = member_at(url_of(node), "bob")
    with Redis(*node) as redis:  # A delayed first attempt arrives after the second.
        _, (_, early), _ = redis.xrange("group:shop:log")
        redis.xadd("group:shop:log", early, id="1-*")
    ann.send("late")
    ann.leave()
    bob.leave()
    assert story(bob.events()) == ["bob: joined", "ann: late", "ann: left", "bob: left"]


def test_a_member_that_falls_behind_the_trimmed_log_is_told_and_can_join_again(
    node: tuple[str, int],
) -> None:
    slow = member_at(url_of(node), "slow")
    busy = member_at(url_of(node), "busy", history=10)
    for number in range(250):
        busy.send(str(number))
    with pytest.raises(RECIPE["MissedEventsError"]):
        next(slow.events())
    slow.leave()

    again = member_at(url_of(node), "slow")
    assert next(again.events()).members == [busy.id, again.id]
    busy.send("news")
    busy.leave()
    again.leave()
    assert story(again.events()) == ["busy: news", "busy: left", "slow: left"]


def test_a_member_is_told_if_the_keys_of_its_group_are_deleted(node: tuple[str, int]) -> None:
    member = member_at(url_of(node), "web")
    events = member.events()
    next(events)
    RECIPE["Nodes"]([url_of(node)]).call("FLUSHDB")
    with pytest.raises(RECIPE["MissedEventsError"], match="deleted"):
        next(events)
    member.leave()


def test_a_wrong_password_is_an_error_and_is_not_retried(
    start_values: StartMesh, tmp_path: Path
) -> None:
    password = tmp_path / "password"
    password.touch(mode=0o600)
    password.write_text("open-sesame")
    mesh = start_values(size=1, redis=f'password_file = "{password}"')
    with pytest.raises(AuthenticationError):
        member_at(f"redis://:wrong@{mesh.nodes[0].redis_host}:{mesh.plan.redis_port}", "ann")


def test_the_code_on_the_page_prints_its_own_join_and_message(
    node: tuple[str, int], tmp_path: Path
) -> None:
    places = {":PASSWORD@": "", "{host}:6379": f"{node[0]}:{node[1]}"}
    (tmp_path / "group.py").symlink_to(PROGRAM)
    script = tmp_path / "server.py"
    script.write_text(put(code("Use it", "python", PAGE), places))
    server = Child("server", [PYTHON, "-u", str(script)], tmp_path / "server.log")
    server.start()
    wait_until(lambda: "message" in server.output() or not server.is_running, "it prints")
    assert [line.split()[0] for line in server.output().splitlines()] == ["joined", "message"]
