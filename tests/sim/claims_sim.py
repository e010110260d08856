"""The agreement on pins alone: claim machines and logs, and nothing that repairs a table later.

Each node has a claim machine, a dict for a store and a replication log. Links are ordered and
delay each message at random; a crash cuts every link of the node at a random place. Membership
is a script of views that every node adopts in order, each at its own time.

What is checked, at each answer and at the end, is what design §8 calls invariants 3, 4 and 5.
"""

import math
import random
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from meshlb.cluster.member_loop import Machine
from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.claim_machine import ClaimMachine
from meshlb.core.pins.events import (
    AppendToLog,
    ClaimDone,
    ClaimStarted,
    Effect,
    Event,
    PeerCaughtUp,
    PeerConnected,
    PeerLost,
    PeerMessages,
    PinMessage,
    Send,
)
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import Pin, Proposal, record_from_pin
from meshlb.model import BackendName, BootId, KeySource, NodeName, PoolName, SessionKey
from meshlb.wire.messages import PullChunk, Rank
from tests.fakes.pins import DictStore
from tests.sim.loop import SimLoop
from tests.sim.world import World

START = 1_700_000_000.0
BACKENDS = ("s1", "s2", "s3", "s4")

DELAYS_S = (0.001, 0.003, 0.02)
"""Mean delay of a message; one of them for a whole run."""

VIEW_LAG_S = 0.1
VIEW_LAG_LATE_S = 1.0
"""How late a node adopts a view: usually, and when it is late, as who is removed often is."""


class Node(Machine[Effect]):
    """A claim machine and its log, in the loop of a member."""

    def __init__(self, sim: ClaimsSim, name: NodeName, boot_id: BootId) -> None:
        self._sim, self.name = sim, name
        self.store = DictStore()
        self.machine = ClaimMachine(name, self.store)
        self.log = ReplicationLog(boot_id)
        self.is_down = False
        self.links: set[NodeName] = set()
        self._effects: list[Effect] = []
        self._lane = SimLoop(sim, lambda call: None if self.is_down else call()).add(self)

    def receive(self, event: Event) -> None:
        if not self.is_down:
            self._effects += self.machine.receive(event, self._sim.now)
            self._lane.wake()

    def next_deadline(self) -> float:
        due = self.machine.next_deadline()
        return math.inf if due is None else due

    def decide(self, now: float, late_s: float) -> tuple[list[Effect], list[Effect]]:
        if self.next_deadline() <= now:
            self._effects += self.machine.handle_timer(now)
        effects, self._effects = self._effects, []
        return [], effects

    def send_to_peers(self, effects: Sequence[Effect], now: float) -> Sequence[Effect]:
        for effect in effects:
            if isinstance(effect, AppendToLog):
                self.log.append(effect.key, effect.pin)
                for peer in sorted(self.links):
                    self.send_log(peer)
            elif isinstance(effect, Send):
                self._sim.send(self.name, effect.peer, effect.message)
        return effects

    def answer_clients(self, answers: Sequence[Effect]) -> None:
        for done in answers:
            if isinstance(done, ClaimDone):
                self._sim.answered(self, done)

    def send_log(self, peer: NodeName) -> None:
        while (delta := self.log.next_delta(peer, self._sim.now)) is not None:
            self._sim.send(self.name, peer, delta)


@dataclass
class Findings:
    """What must not happen."""

    conflicts: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    unequal: list[str] = field(default_factory=list)
    unanswered: int = 0

    def __bool__(self) -> bool:
        return bool(self.conflicts or self.lost or self.unequal or self.unanswered)


class ClaimsSim(World):
    """One run of one seed."""

    def __init__(self, seed: int, *, nodes: int, delay_s: float | None = None) -> None:
        super().__init__(seed)
        self.now = START
        self._random = random.Random(seed)
        self._arrivals: dict[tuple[NodeName, NodeName], float] = {}
        self._cuts: dict[tuple[NodeName, NodeName], float] = {}
        self.lag_s: dict[tuple[NodeName, NodeName], float] = {}
        """The additional delay of some links, in one direction."""
        self._slow = delay_s or self._random.choice(DELAYS_S)
        self.nodes: dict[NodeName, Node] = {}
        self._answers: dict[tuple[SessionKey, int], set[str]] = {}
        self._tokens = 0
        self._open_tokens: dict[int, tuple[NodeName, SessionKey]] = {}
        self.outcomes: dict[str, int] = {}
        self.findings = Findings()
        self.owners: tuple[NodeName, ...] = tuple(NodeName(f"n{i}") for i in range(nodes))
        for name in self.owners:
            self._add(name)
        for name in self.owners:
            for other in self.owners:
                if name < other:
                    self._connect(name, other)
        self.change_view(self.owners)

    # The world ---------------------------------------------------------------------------

    def _add(self, name: NodeName) -> None:
        self.nodes[name] = Node(self, name, BootId(self._random.getrandbits(64)))

    def _connect(self, one: NodeName, other: NodeName) -> None:
        for here, there in ((one, other), (other, one)):
            node = self.nodes[here]
            node.links.add(there)
            node.receive(PeerConnected(there, self.nodes[there].log.boot_id))
        for here, there in ((one, other), (other, one)):
            node = self.nodes[here]
            node.log.open(there, 0, 0)
            node.send_log(there)
            node.receive(PeerCaughtUp(there))

    def send(self, sender: NodeName, to: NodeName, message: PinMessage) -> None:
        if to not in self.nodes[sender].links:
            return
        link = (sender, to)
        delay = self._random.expovariate(1 / self._slow) + self.lag_s.get(link, 0.0)
        arrival = max(self.now + delay, self._arrivals.get(link, 0.0))
        self._arrivals[link] = arrival
        self.at(arrival, self._deliver, sender, to, message)

    def _deliver(self, sender: NodeName, to: NodeName, message: PinMessage) -> None:
        if self.now <= self._cuts.get((sender, to), math.inf):
            self.note(to, f"hears {sender}", message)
            self.nodes[to].receive(PeerMessages(sender, (message,)))

    # What the script may do --------------------------------------------------------------

    def claim(self, name: NodeName, key: SessionKey, move: bool = False) -> None:
        node = self.nodes[name]
        if node.is_down:
            return
        pin = node.machine.replica.look_up(key, self.now)
        if pin is not None and not move:
            self._note_answer(name, key, pin)
            return
        backend = BackendName(self._random.choice(BACKENDS))
        moved: tuple[BackendName, int] = (BackendName(""), 0)
        if pin is not None:
            moved = (pin.backend, pin.epoch)
        self._tokens += 1
        self._open_tokens[self._tokens] = (name, key)
        proposal = Proposal(key, PoolName("app"), backend, KeySource.HEADER, 1_200.0, None, *moved)
        node.receive(ClaimStarted(self._tokens, proposal))

    def change_view(self, owners: tuple[NodeName, ...]) -> None:
        """A new view, adopted by each node in its own time, later ones after earlier ones."""
        self.owners = owners
        # As membership names views: who flaps brings an older view's name back.
        view_id = zlib.crc32(" ".join(sorted(owners)).encode())
        view = ViewChanged(tuple(sorted(owners)), view_id, quorate=True)
        for name in sorted(self.nodes):
            if not self.nodes[name].is_down:
                self._deliver_view(name, view)

    def _deliver_view(self, name: NodeName, view: ViewChanged) -> None:
        link = (NodeName("view"), name)
        late = 0.75 if name not in view.owners else 0.25
        lag_s = VIEW_LAG_LATE_S if self._random.random() < late else VIEW_LAG_S
        arrival = max(self.now + self._random.random() * lag_s, self._arrivals.get(link, 0.0))
        self._arrivals[link] = arrival
        self.at(arrival, self.nodes[name].receive, view)

    def crash(self, name: NodeName) -> None:
        """The node stops; what it sent last arrives at some peers and not at others."""
        node = self.nodes[name]
        node.is_down = True
        for peer in sorted(node.links):
            self._cuts[name, peer] = self.now + self._random.random() * self._slow
            self.nodes[peer].links.discard(name)
            self.after(self._random.random() * 0.1, self.nodes[peer].receive, PeerLost(name))
        for token in [t for t, (asker, _) in self._open_tokens.items() if asker == name]:
            del self._open_tokens[token]

    def join(self, name: NodeName) -> None:
        self._add(name)
        for other in sorted(self.nodes):
            if other != name and not self.nodes[other].is_down:
                self._connect(other, name)
        source = self._random.choice(
            sorted(n for n, node in self.nodes.items() if n != name and not node.is_down)
        )
        pins = tuple(
            record_from_pin(key, pin, now=self.now) for key, pin in self.nodes[source].store.items()
        )
        self.send(source, name, PullChunk(1, pins, True))

    # What must hold ----------------------------------------------------------------------

    def answered(self, node: Node, done: ClaimDone) -> None:
        _, key = self._open_tokens.pop(done.token)
        self.outcomes[done.outcome] = self.outcomes.get(done.outcome, 0) + 1
        self._note_answer(node.name, key, done.pin)

    def _note_answer(self, name: NodeName, key: SessionKey, pin: Pin) -> None:
        if pin.rank is not Rank.QUORATE:
            return
        backends = self._answers.setdefault((key, pin.epoch), set())
        backends.add(pin.backend)
        if len(backends) > 1:
            self.findings.conflicts.append(
                f"{self.now - START:.3f} {name}: {key[:2].hex()} epoch {pin.epoch} has {backends}"
            )

    def finish(self) -> Findings:
        """Check what has to hold once all is quiet."""
        self.findings.unanswered = len(self._open_tokens)
        for node in self.nodes.values():
            if node.machine.counters.conflicts:
                self.findings.conflicts.append(f"{node.name} has counted conflicts")
        live = [node for node in self.nodes.values() if not node.is_down]
        for key, epoch in self._answers:
            for node in live:
                pin = node.store.get(key)
                if pin is None or pin.epoch < epoch:
                    self.findings.lost.append(f"{node.name}: {key[:2].hex()} epoch {epoch}")
        tables = [
            {key: (pin.epoch, pin.backend, pin.rank) for key, pin in node.store.items()}
            for node in live
        ]
        for node, table in zip(live, tables, strict=True):
            if table != tables[0]:
                different = {
                    k for k in table.keys() | tables[0].keys() if table.get(k) != tables[0].get(k)
                }
                self.findings.unequal.append(f"{node.name}: {len(different)} keys")
        return self.findings


class Script:
    """Storms of claims for new keys, and now and then a fault, for one seed.

    Nodes leave, join, flap (are taken for dead, and come back) and crash. A node that was removed
    from the view alive may go on for a while as if it were an owner; two of them at a time could
    confirm to each other, which is the double fault that no protocol of two holders survives. So
    removals are as far apart as the slowest adoption of a view; everything else overlaps freely.
    """

    STORM_EVERY_S = 0.1
    STORM_KEYS = 4
    REMOVAL_EVERY_S = 1.1
    CRASHES_MAX = 1

    def __init__(self, seed: int, *, lasts_s: float = 3.0) -> None:
        self.sim = ClaimsSim(seed, nodes=3 + seed % 3)
        self._random = random.Random(seed + 1_000_000)
        self._crashes = 0
        self._lasts_s = lasts_s
        for step in range(int(lasts_s / self.STORM_EVERY_S)):
            self.sim.after(0.3 + step * self.STORM_EVERY_S, self._storm)
        at = 0.3
        while at < lasts_s:
            self.sim.after(at + self._random.random() * 0.2, self._remove)
            if self._random.random() < 0.5:
                self.sim.after(at + self._random.random(), self._join)
            at += self.REMOVAL_EVERY_S

    def run(self) -> ClaimsSim:
        self.sim.pass_time(self._lasts_s + 8.0)
        self.sim.finish()
        return self.sim

    def _storm(self) -> None:
        for _ in range(self.STORM_KEYS):
            key = SessionKey(self._random.randbytes(16))
            for name in sorted(self.sim.nodes):
                for _ in range(self._random.choice((0, 1, 1, 2))):
                    is_move = self._random.random() < 0.15
                    self.sim.after(self._random.random() * 0.4, self.sim.claim, name, key, is_move)

    def _remove(self) -> None:
        sim = self.sim
        owners = sorted(sim.owners)
        if len(owners) < 3:
            return
        victim = self._random.choice(owners)
        kind = self._random.choice(("leave", "flap", "crash"))
        if kind == "crash" and self._crashes < self.CRASHES_MAX:
            self._crashes += 1
            sim.crash(victim)
            sim.after(self._random.random() * 0.6, self._without, victim)
            return
        self._without(victim)
        if kind == "flap":
            sim.after(self._random.random() * 0.8, lambda: sim.change_view((*sim.owners, victim)))

    def _without(self, victim: NodeName) -> None:
        self.sim.change_view(tuple(name for name in self.sim.owners if name != victim))

    def _join(self) -> None:
        name = NodeName(f"j{len(self.sim.nodes)}")
        self.sim.join(name)
        self.sim.after(0.3, lambda: self.sim.change_view((*self.sim.owners, name)))


def run_seed(seed: int) -> ClaimsSim:
    """One run, from which `findings` can be read."""
    return Script(seed).run()
