"""What happens to the cluster, one thing at a time, and which incidents each may cause."""

import os
import signal
import ssl
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from random import Random

from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.upgrades import is_there
from tests.peers.soak.judge import NODE_KILLED, NODE_STOPPED, Harm, Incident, Judge
from tests.peers.soak.site import NO_ANSWER, STICKY, SoakSite, kill, processes
from tests.peers.soak.stream_service import SUFFIXES
from tests.peers.soak.users import TUNNELS

PAUSE_S = (8.0, 22.0)
FIRST_PAUSE_S = (4.0, 12.0)
"""The first round has to fit into a run of three minutes."""

RETRY_S = 3.0

DRAIN_S = 3.0
"""How long a draining backend has to keep its sessions before they are moved."""

DRAINED = ("WebSocket", "WebSocket/2", "TCP", "events")
"""The streams that a drain ends. It waits for the others, whose users finish after `AWAITED_S`."""
AWAITED_S = 10.0
NOT_EMPTY = 3
"""The exit code of a drain that has waited in vain, as for a slow reader."""

DOWN_S = (0, 3, 20)
"""How long a killed node stays away: the others notice nothing, suspect it, or declare it dead."""


class Operator:
    """Carries out the schedule of a seed."""

    def __init__(self, site: SoakSite, judge: Judge, seed: int) -> None:
        self._site, self._judge, self._chance = site, judge, Random(seed)
        self.retries: Counter[str] = Counter()

    def work(self, until: float) -> None:
        """Go through all operations in rounds. The first is completed on any machine."""
        operations = [self.reload, self.push, self.renew, self.deploy, self.deploy]
        operations += [self.upgrade, self.kill_node, self.kill_worker, self.drain, self.stop_node]
        is_first_round = True
        while True:
            for operation in self._chance.sample(operations, len(operations)):
                time.sleep(self._chance.uniform(*FIRST_PAUSE_S if is_first_round else PAUSE_S))
                if self._judge.now() >= until and not is_first_round:
                    return
                self._attempt(self._recover)
                self._attempt(operation)
            is_first_round = False

    def _attempt(self, operation: Callable[[], None]) -> None:
        try:
            operation()
        except Exception as error:
            self._judge.defect("the cluster", f"{operation.__name__} failed: {error!r}")

    def _recover(self) -> None:
        for node in self._site.nodes:
            try:
                node.ask("/healthz", timeout_s=PATIENCE_S)
            except NO_ANSWER as error:
                if isinstance(getattr(error, "reason", None), ConnectionRefusedError):
                    self._judge.defect(node.name, "the node has ended; starting it again")
                    kill(node)
                    node.start()
        self._site.wait_until_whole()

    def _run(self, node: Node, *words: str, good: Collection[int] = (0,)) -> None:
        """Give a command, and repeat it if it fails: commands time out on a busy machine."""
        deadline = self._judge.now() + PATIENCE_S
        while True:
            done = meshlb(node, *words)
            if "Traceback" in done.stderr:
                self._judge.defect(node.name, f"meshlb {words[0]} crashed: {done.stderr}")
            if done.returncode in good:
                return
            said = " ".join((done.stdout + done.stderr).split())[-400:]
            failure = f"meshlb {words[0]} at {node.name} exited with {done.returncode}: {said}"
            assert self._judge.now() < deadline, failure
            self._judge.announce(f"{failure}; retrying")
            self.retries[words[0]] += 1
            time.sleep(RETRY_S)

    def reload(self) -> None:
        self._judge.announce("reload of all nodes, with changed listeners")
        self._site.edition += 1
        for node in self._site.nodes:
            self._site.write_own_file(node)
            self._run(node, "reload")

    def push(self) -> None:
        node = self._chance.choice(self._site.nodes)
        self._judge.announce(f"push at {node.name}, with changed pools")
        self._push(node)

    def _push(self, node: Node) -> None:
        self._site.edition += 1
        file = self._site.folder / "checkout" / "node.toml"
        file.parent.mkdir(exist_ok=True)
        file.touch(mode=0o600)
        file.write_text(text := self._site.common_file())
        self._run(node, "push", str(file))
        wait_until(
            lambda: all(each.config.read_text() == text for each in self._site.nodes),
            "all nodes have the pushed file",
        )

    def renew(self) -> None:
        self._judge.announce("renewal of the certificate")
        renewed = self._site.new_certificate().cert.read_text()

        def presents_it(node: Node) -> bool:
            door = self._site.door(node, "https")
            return ssl.get_server_certificate(door, timeout=PATIENCE_S) == renewed

        for node in self._site.nodes:
            self._run(node, "reload")
            wait_until(partial(presents_it, node), f"{node.name} presents the new certificate")

    def deploy(self) -> None:
        """Replace the oldest backend of each pool by one with a new name."""
        node = self._chance.choice(self._site.nodes)
        old, new = next(iter(self._site.backends)), self._site.add_backend()
        self._judge.announce(f"deployment at {node.name}: {new} replaces {old}")

        def in_all_pools(*words: str) -> None:
            with ThreadPoolExecutor() as threads:
                list(threads.map(lambda pool: self._run(node, *words, "--pool", pool), STICKY))

        def allows(incident: Incident) -> bool:
            is_cut = incident.harm is Harm.FAILED and incident.protocol in (*TUNNELS, "UDP")
            had_no_answer = "" in incident.backends and incident.since < drained_at
            was_there = old in incident.backends or had_no_answer
            return was_there and (is_cut or incident.harm is Harm.MOVED)

        self._push(node)
        in_all_pools("ready", new, "--wait", "--timeout=1m")
        in_all_pools("drain", old)
        drained_at = self._judge.now()
        time.sleep(DRAIN_S)
        with self._judge.allowing("a deployment removed the user's backend", allows):
            in_all_pools("drain", old, "--wait", "--timeout=1s", "--move=2s")
            origins = self._site.backends.pop(old)
            self._push(node)
        for origin in origins:
            origin.stop()

    def upgrade(self) -> None:
        node = self._chance.choice(self._site.nodes[1:])
        self._judge.announce(f"upgrade of {node.name}")
        before = node.status()["pid"]

        def allows(incident: Incident) -> bool:
            return incident.node == node.name and incident.harm is Harm.CLOSED_WHILE_IDLE

        with self._judge.allowing("the user's node was upgraded", allows):
            self._run(node, "upgrade")
            self._site.wait_until_whole()
        assert node.status()["pid"] != before, f"{node.name} still has its old process"

    def drain(self) -> None:
        """Empty one backend of the numbered streams, and use it again."""
        node = self._chance.choice(self._site.nodes)
        service, suffix = self._site.service, self._chance.choice(SUFFIXES)
        name, pool = self._chance.choice([*service.hosts]), f"streams{suffix}"
        backend = "{}:{}".format(*service.destination(suffix, name))
        self._judge.announce(f"drain of {pool}/{name} at {node.name}")

        def allows(incident: Incident) -> bool:
            was_opening = "" in incident.backends and incident.protocol == "TCP"
            was_there = backend in incident.backends or was_opening
            return was_there and incident.protocol in DRAINED and _is_visible_cut(incident)

        with self._judge.allowing("the stream's backend was drained", allows):
            service.crowd.start(service.crowd.finish(backend, after_s=AWAITED_S))
            words = ("drain", name, "--pool", pool, "--wait", "--timeout=1s", "--move=2s")
            self._run(node, *words, good=(0, NOT_EMPTY))
            self._run(node, "ready", name, "--pool", pool)
            time.sleep(DRAIN_S)  # The last order is still carried out.

    def kill_node(self) -> None:
        node, down_s = self._chance.choice(self._site.nodes[1:]), self._chance.choice(DOWN_S)
        self._judge.announce(f"kill of {node.name}, for {down_s} s")
        with self._judge.allowing(NODE_KILLED, partial(_is_killed_at, node)), self._without(node):
            kill(node)
            time.sleep(down_s)

    def stop_node(self) -> None:
        node = self._chance.choice(self._site.nodes[1:])
        self._judge.announce(f"stop of {node.name}")
        pids = processes(node.status())
        with self._judge.allowing(NODE_STOPPED, partial(_is_cut_at, node)), self._without(node):
            os.kill(pids[0], signal.SIGTERM)
            wait_until(lambda: not any(map(is_there, pids)), f"{node.name} has stopped")
            kill(node)

    @contextmanager
    def _without(self, node: Node) -> Iterator[None]:
        """Keep users away from a node while the block ends it, and then start it again."""
        self._site.absent = node
        try:
            yield
            node.start()
            self._site.wait_until_whole()
        finally:
            self._site.absent = None
        self._judge.announce(f"{node.name} is back")

    def kill_worker(self) -> None:
        node = self._site.nodes[-1]
        self._judge.announce(f"kill of the worker of {node.name}")
        pid = node.status()["workers"][0]["pid"]

        def allows(incident: Incident) -> bool:
            return _is_killed_at(node, incident) and incident.protocol not in ("UDP", "Redis")

        def is_replaced() -> bool:
            return not is_there(pid) and node.status()["workers"][0]["pid"] not in (pid, None)

        with self._judge.allowing("the user's worker was killed", allows):
            os.kill(pid, signal.SIGKILL)
            wait_until(is_replaced, "the worker is replaced")


def _is_visible_cut(incident: Incident) -> bool:
    """Return whether a stream's client knows to reconnect, as it does after any end of events."""
    is_end_of_events = incident.harm is Harm.FALSE_END and incident.protocol == "events"
    return incident.harm is Harm.CUT or is_end_of_events


def _is_cut_at(node: Node, incident: Incident) -> bool:
    harms = (Harm.FAILED, Harm.CLOSED_WHILE_IDLE, Harm.WORKER_ENDED)
    return incident.node == node.name and (incident.harm in harms or _is_visible_cut(incident))


def _is_killed_at(node: Node, incident: Incident) -> bool:
    """Also allow the FIN with which the kernel closes the sockets of a killed process."""
    is_fin = incident.harm is Harm.FALSE_END and incident.protocol in ("TCP", "CONNECT")
    return _is_cut_at(node, incident) or (is_fin and incident.node == node.name)
