"""A new process takes a node over while everything goes on, or fails to, and nobody notices."""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from tests.peers.conftest import StartBackends, StartMesh, StartNode
from tests.peers.harness.child import PATIENCE_S, REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import RELEASES, extract
from tests.peers.harness.http import fetch
from tests.peers.harness.live import eventually, live, more
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.operating import workers
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import (
    all_moved,
    is_there,
    node_is_ready,
    order,
    pid_of,
    tunnels,
    upgraded,
)
from tests.peers.harness.writers import Writers, redis_client


def test_a_new_process_takes_over_all_sockets_and_loses_no_byte(start_node: StartNode) -> None:
    node = start_node(mirror=2)

    async def scenario() -> None:
        async with live(node.door, newcomers=True) as going:
            await more(going, ["s1", "s2"])
            told = await asyncio.to_thread(meshlb, node, "upgrade")
            first = int(node.status()["pid"])
            assert told.stdout.startswith(f"upgraded: process {first}, meshlb "), told
            assert first != node.pid
            await all_moved(node, going)
            await more(going, ["s1", "s2"])
            before = going.sent_bytes()
            await eventually(lambda: going.sent_bytes() > before, "tunnels go on")
            await eventually(lambda: going.newcomers > 20, "newcomers are let in")
            # Once more, by signal, from the process that has taken over.
            os.kill(first, signal.SIGUSR2)
            await eventually(lambda: pid_of(node) not in (None, first), "a third process serves")
            await eventually(lambda: not is_there(first), "the second process is gone")
            await all_moved(node, going)
            await more(going, ["s1", "s2"])

    asyncio.run(scenario())
    assert node.status()["pins"] > 0
    last = int(node.status()["pid"])
    os.kill(last, signal.SIGTERM)
    wait_until(lambda: not is_there(last), "the last process leaves")
    assert node.wait() == 0, "whoever has started the node sees how it ends"


def test_workers_hand_over_to_as_many_as_the_new_program_has(start_mesh: StartMesh) -> None:
    mesh = start_mesh(mirror=2, size=1, workers=2)
    (node,) = mesh.nodes
    state = re.search("data_dir = .*", node.config.read_text())
    assert state is not None
    assert node.terminate(timeout_s=20) == 0
    replace_in_file(node, (state[0], ""))
    mesh.start()

    async def scenario() -> None:
        async with live(node.door, newcomers=True) as going:
            before = 2
            pins = 0
            for after in (3, 0, 2):
                serving = [process["pid"] for process in workers(node)]
                assert len(serving) == before
                replace_in_file(node, (f"workers = {before}", f"workers = {after}"))
                await upgraded(node)
                await all_moved(node, going)
                await more(going, ["s1", "s2"])
                await eventually(
                    lambda pids=serving: not any(map(is_there, pids)), "those before are gone"
                )
                assert int(node.status()["pins"]) >= pins, "the table is handed over"
                pins = int(node.status()["pins"])
                before = after
            await eventually(
                lambda: all(worker["tunnels"] for worker in workers(node)), "all report some"
            )

    asyncio.run(scenario())


@pytest.mark.parametrize("release", RELEASES)
def test_a_released_program_hands_over_to_this_one(
    release: str, start_backends: StartBackends, tmp_path: Path
) -> None:
    program = extract(RELEASES[release], tmp_path / "program", "meshlb")
    plan = Plan(backends=start_backends("mirror", 2), secret=new_secret(), workers=2)
    mesh = Mesh(tmp_path, plan, size=1)
    (node,) = mesh.nodes
    node.cwd = program
    mesh.start()

    async def scenario() -> None:
        async with live(node.door, newcomers=True) as going:
            await more(going, ["s1", "s2"])
            pins = node.pins()
            shutil.copytree(REPOSITORY / "meshlb", program / "new")
            (program / "meshlb").rename(program / "released")  # it may still write there
            (program / "new").rename(program / "meshlb")  # whole: a worker may just start from it
            assert node.status()["version"] == release
            await upgraded(node)
            assert node.status()["version"] != release
            await all_moved(node, going)
            before = going.sent_bytes()
            await eventually(lambda: going.sent_bytes() > before, "tunnels go on")
            await more(going, ["s1", "s2"])
            assert pins.items() <= node.pins().items()

    asyncio.run(scenario())
    os.kill(int(node.status()["pid"]), signal.SIGTERM)
    assert node.wait() == 0, "the released process has stood in until now"


def test_redis_clients_are_never_refused_and_go_on_with_the_new_process(
    start_mesh: StartMesh,
) -> None:
    port = free_port()
    mesh = start_mesh(nginx=1, size=2, pubsub_port=port)
    here, there = (Redis(host=f"127.0.0.{number}", port=port) for number in (1, 2))
    with here, there, there.pubsub() as subscriber, here.pubsub() as old:
        for each in (subscriber, old):
            each.subscribe("news")
            assert each.get_message(timeout=PATIENCE_S)["type"] == "subscribe"

        async def scenario() -> None:
            upgrading = asyncio.create_task(upgraded(mesh.nodes[0]))
            while not upgrading.done():
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.close()
                await asyncio.sleep(0.01)
            await upgrading

        asyncio.run(scenario())
        for each in (here, there):
            wait_until(lambda at=each: at.pubsub_numsub("news") == [(b"news", 2)], "both count")
        assert here.publish("news", "after it") == 2
        for each in (subscriber, old):  # After a reconnect, a confirmation would come first.
            assert each.get_message(timeout=PATIENCE_S)["data"] == b"after it"


def test_a_redis_client_keeps_its_connection_through_upgrades_that_fail_and_that_do_not(
    start_node: StartNode,
) -> None:
    port = free_port()
    node = start_node(nginx=1, redis_port=port)
    good = node.config.read_text()

    def item(client: Redis) -> Any:
        return client.blpop(["jobs"], timeout=0)

    with (
        socket.socket() as taken,
        redis_client(node.redis_host, port) as client,
        redis_client(node.redis_host, port) as worker,
        ThreadPoolExecutor() as threads,
    ):
        taken.bind(("127.0.0.1", 0))
        client.client_setname("shop")
        script = client.script_load("return 7")
        waiting = threads.submit(item, worker)
        wait_until(lambda: client.info()["blocked_clients"] == 1, "the worker waits")
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        replace_in_file(node, (node.cluster_address, address))
        taken.listen()
        assert asyncio.run(order(node))[0] == 202
        wait_until(lambda: "upgrade failed" in node.output(), "it fails")
        assert client.client_getname() == "shop"
        node.config.write_text(good)
        asyncio.run(upgraded(node))
        assert client.client_getname() == "shop"
        assert client.evalsha(script, 0) == 7
        assert not waiting.done()
        client.rpush("jobs", "a")
        assert waiting.result() == ("jobs", "a")


def test_datagrams_are_answered_through_reloads_and_upgrades_of_a_node_with_workers(
    start_node: StartNode,
) -> None:
    node = start_node(mirror=1, workers=2)
    with Echoes() as first, Echoes() as second, socket.socket(type=socket.SOCK_DGRAM) as client:
        port = free_port()
        with node.config.open("a") as file:
            file.write(
                f'[[listener]]\nname = "dns"\nbind = "127.0.0.1:{port}"\nprotocol = "udp"\n'
                'pool = "dns"\n[pool.dns]\nsticky = [{ by = "source-ip" }]\n'
                '[pool.dns.health]\nprotocol = "udp"\n'
                f'[[pool.dns.backend]]\nname = "d1"\naddress = "127.0.0.1:{first.port}"\n'
            )
        client.settimeout(0.5)
        client.connect(("127.0.0.1", port))
        assert meshlb(node, "reload").returncode == 0
        assert first.answers(client)
        asyncio.run(upgraded(node))
        assert len(workers(node)) == 2
        assert first.answers(client)
        replace_in_file(node, (f"127.0.0.1:{first.port}", f"127.0.0.1:{second.port}"))
        assert meshlb(node, "reload").returncode == 0
        assert second.answers(client)


class Echoes:
    """A UDP backend in this process."""

    def __init__(self) -> None:
        self._sock = socket.socket(type=socket.SOCK_DGRAM)
        self._sock.bind(("127.0.0.1", 0))
        self.port: int = self._sock.getsockname()[1]
        self._thread = threading.Thread(target=self._serve)

    def __enter__(self) -> Echoes:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as last:
            last.sendto(b"END", ("127.0.0.1", self.port))
        self._thread.join()
        self._sock.close()

    def _serve(self) -> None:
        while (heard := self._sock.recvfrom(1_000))[0] != b"END":
            self._sock.sendto(heard[0] + b" %d" % self.port, heard[1])

    def answers(self, client: socket.socket) -> bool:
        """Whether it is this one that answers, after a while: a datagram may be lost."""
        for number in range(100):
            client.send(b"%d" % number)
            with contextlib.suppress(TimeoutError, ConnectionRefusedError):
                if client.recv(1_000).endswith(b" %d" % self.port):
                    return True
        return False


def test_a_new_process_that_fails_leaves_the_old_one_serving_with_everything(
    start_backends: StartBackends, start_node: StartNode
) -> None:
    backends = start_backends("mirror", 2)
    node = start_node(backends=backends, workers=2)
    good = node.config.read_text()
    taken = backends[0].port

    async def refused(*changes: tuple[str, str]) -> str:
        node.config.write_text(good)
        replace_in_file(node, *changes)
        status, answer = await order(node)
        assert status == 409, answer
        return str(answer["error"])

    async def scenario() -> None:
        async with live(node.door, newcomers=True) as going:
            said = await refused(('pool = "app"', 'pool = "gone"'), ("max_head", "max_heads"))
            assert "listener[0].pool" in said
            assert "max_heads: unknown key" in said
            assert "a different node" in await refused((f'"{node.name}"', '"lb-9"'))
            # It fails once the old process has given up its place in the cluster.
            node.config.write_text(good)
            replace_in_file(node, (node.cluster_address, f"127.0.0.1:{taken}"))
            told = await asyncio.to_thread(meshlb, node, "upgrade")
            assert told.returncode == 1
            # Status 1, but a busy machine may not let it end in time.
            assert re.search("ended with status .+: cannot bind the cluster address", told.stderr)
            assert "upgrade failed" in meshlb(node, "status").stdout
            await eventually(lambda: node_is_ready(node), "the old process serves again")
            assert pid_of(node) == node.pid
            assert all(worker["restarts"] == 0 for worker in workers(node))
            await more(going, ["s1", "s2"])
            assert tunnels(node) == len(going.tunnels)
            node.config.write_text(good)
            await upgraded(node)
            await all_moved(node, going)

    asyncio.run(scenario())
    assert node.terminate() == 0


def test_a_member_that_is_upgraded_keeps_the_sessions_of_its_cluster(start_mesh: StartMesh) -> None:
    mesh = start_mesh(nginx=3, size=3)

    async def ask_all() -> dict[str, set[str]]:
        return {
            f"key-{number}": {
                (await fetch(node.door, fields={"X-Session": f"key-{number}"})).backend
                for node in mesh.nodes
            }
            for number in range(40)
        }

    def known_for(node: Node) -> dict[object, float]:
        """A suspicion rightly restarts the time; its refutation raises the incarnation."""
        return {
            "self" if each["is_self"] else (each["name"], each["incarnation"]): each["for_s"]
            for each in node.ask("/v1/members")[1]["members"]
            if each["state"] == "alive"
        }

    before, compared = asyncio.run(ask_all()), set()
    for node in mesh.nodes:
        known = known_for(node)
        asyncio.run(upgraded(node))
        now = known_for(node)
        for member in known.keys() & now.keys():
            assert now[member] >= known[member], member
            compared.add(member)
        assert asyncio.run(ask_all()) == before
    assert compared > {"self"}
    for node in mesh.nodes:
        wait_until(lambda node=node: set(node.members().values()) == {"alive"}, "all are alive")


def test_values_outlast_an_upgrade_of_each_node_while_clients_go_on_writing(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=1, redis_port=free_port())
    writers = Writers(lambda attempt: mesh.redis(mesh.nodes[attempt % len(mesh.nodes)]))
    with writers.at_work():
        for node in mesh.nodes:
            writers.wait_for_more()
            asyncio.run(upgraded(node))
            wait_until(lambda node=node: node.status()["values"]["in_sync"], "it takes part")
    for node in mesh.nodes:
        assert writers.lost(mesh.redis(node)) == []
