"""The judge: sees every step of every node and says what must not be (design, section 8).

Owns: the invariants that can be told while a run goes on. The first violation ends the run. What
must hold at the end is `settle`.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from meshlb.core.membership.events import Effect, MemberChanged
from meshlb.core.pins.pin import Pin
from meshlb.core.pins.slots import weight
from meshlb.model import BootId, MemberState, NodeName, SessionKey
from meshlb.wire.messages import (
    ClaimAnswer,
    Delta,
    Message,
    PinRecord,
    PullChunk,
    Rank,
    Replicate,
    ReplicateAnswer,
    Verdict,
)
from tests.sim.mesh.direct import DirectSessions
from tests.sim.mesh.history import History, Identity, identity
from tests.sim.mesh.mesh import SimMesh
from tests.sim.mesh.ports import Datagram
from tests.sim.mesh.process import Process
from tests.sim.mesh.received import Received

ANSWER_S_MAX = 4.0
"""A claim is answered within this, come what may, by a node that runs."""

OUTBOX_S_MAX = 0.1
"""What a node says leaves it within this."""

DEATH_S_MAX = 10.0
DEATH_WAN_S_MAX = 30.0
"""A crash is known to all who are well after this."""

SETTLED_S = 2.0
"""What a member has known for so long a newcomer has too, once it is in sync."""

ALONE_S_MAX = 4.0
"""Who is cut off from everybody is in a minority after this."""


class Violation(Exception):  # noqa: N818 - what the judge says, not an error of its own
    """An invariant does not hold."""


@dataclass
class Ask:
    """A claim that is under way."""

    process: Process
    key: SessionKey
    since: float
    least_epoch: int


def is_majority(process: Process, hosts: Collection[NodeName]) -> bool:
    """Whether a node may believe to be with the majority, by what it knows of the others.

    Who is none of the `hosts` that began may have taken the place of one that is dead.
    """
    members = process.membership.members()
    live = sum(member.state <= MemberState.SUSPECT for member in members)
    dead = sum(member.state is MemberState.DEAD for member in members)
    joined = sum(member.name not in hosts for member in members)
    return live > max(0, dead - joined)


class Judge:
    """Implements `Watcher` and `Notes`."""

    def __init__(self) -> None:
        self.mesh: SimMesh
        self.history: History
        self.answers = 0
        self._asks: dict[int, Ask] = {}
        self._tickets = 0
        self._incarnations: dict[NodeName, int] = {}
        self._states: dict[tuple[BootId, NodeName, BootId, int], MemberState] = {}
        self._seen: set[tuple[SessionKey, Identity]] = set()
        self._decided: set[tuple[BootId, tuple[SessionKey, Identity]]] = set()
        self._proposed: dict[tuple[BootId, int], tuple[SessionKey, Identity]] = {}
        self._opened: set[tuple[BootId, NodeName, BootId, int]] = set()
        self._requests: dict[tuple[BootId, NodeName, int], SessionKey] = {}
        self._received = Received()
        self._in_sync: dict[BootId, float] = {}
        """Since when each process has been in sync."""

    def watch(self, mesh: SimMesh) -> None:
        """Judge this mesh."""
        self.mesh = mesh
        self.history = History(mesh)
        self.direct = DirectSessions(mesh, self.history)

    def fail(self, invariant: int, told: str) -> None:
        """End the run."""
        raise Violation(f"invariant {invariant} at {self.mesh.world.now:.3f} s: {told}")

    # The table ---------------------------------------------------------------------------

    def wrote(self, process: Process, key: SessionKey, old: Pin | None, new: Pin) -> None:
        now = process.table_now()
        if old is not None and old.expires_at > now and (new.expires_at > now or not new.backend):
            self._check_order(process, key, old, new)
        self._check_bump(process, key, old, new)
        self.history.wrote(process, key, new)

    def _check_order(self, process: Process, key: SessionKey, old: Pin, new: Pin) -> None:
        """Invariants 3 and 9: a live record gives way to a greater one only."""

        def order(pin: Pin) -> tuple[int, int, int, str, str]:
            return (pin.epoch, int(pin.rank), -pin.stamp_ms, pin.claimer, pin.backend)

        if order(new) < order(old):
            self.fail(3, f"{process.name} replaced {key[:3].hex()} {old} by {new}")
        if order(new) == order(old) and new.expires_at < old.expires_at - 0.002:
            self.fail(3, f"{process.name} shortened {key[:3].hex()} {old} to {new}")

    def _check_bump(self, process: Process, key: SessionKey, old: Pin | None, new: Pin) -> None:
        """Invariant 8: a minority makes no later epoch."""
        made = (key, identity(new))
        if made in self._seen:
            return
        self._seen.add(made)
        if new.backend:  # an operator's word to unpin is taken anywhere
            self._check_standing(process, new.rank)
        is_bump = old is not None and new.epoch > old.epoch and new.backend
        if is_bump and not is_majority(process, self.mesh.plan.hosts):
            self.fail(8, f"{process.name}, in a minority, moved {key[:3].hex()}: {old} to {new}")

    def _check_standing(self, process: Process, rank: Rank) -> None:
        """Invariant 8: who has met only a few of all hosts since its start agrees on nothing."""
        met = len(process.membership.members())
        if rank is Rank.QUORATE and 2 * met <= len(self.mesh.plan.hosts):
            self.fail(8, f"{process.name} makes an agreed pin, and has met {met} hosts")

    def pinned_directly(self, process: Process, pins: Mapping[SessionKey, Pin]) -> None:
        self.direct.made(process, pins)

    def committed(self, process: Process, records: dict[SessionKey, Pin]) -> None:
        self.history.committed(process, records)

    # Words between nodes -----------------------------------------------------------------

    def linked(self, process: Process, peer: NodeName) -> None:
        self._received.linked(process, peer)

    def said(self, process: Process, peer: NodeName, message: Message) -> None:
        if isinstance(message, Replicate):
            self._replicates(process, message)
        elif isinstance(message, ReplicateAnswer) and message.verdict is Verdict.DONE:
            self._agrees(process, peer, message.request)

    def marker_counts(self, process: Process, peer: NodeName, view_id: int) -> None:
        """Invariant 7: a marker counts once all that came ahead of it is here."""
        if fault := self._received.counted(process, peer, view_id):
            self.fail(7, fault)

    def _replicates(self, process: Process, asked: Replicate) -> None:
        """Invariant 7: no primary decides on an absent key before all have told what they know."""
        record = asked.pin
        key = record.key
        made = (key, identity(record))
        is_repeated = (process.me.boot_id, made) in self._decided
        self._decided.add((process.me.boot_id, made))
        self._proposed[process.me.boot_id, asked.request] = made
        known = process.store.get(key)
        self._check_proposal(process, record.epoch, known, made)
        ownership = process.membership.ownership
        if is_repeated or asked.view_id != ownership.view_id:
            return
        for owner in ownership.owners:
            is_told = self._received.has_marker(process, owner, ownership.view_id)
            if owner != process.name and not is_told:
                self.fail(7, f"{process.name} decides on {key[:3].hex()} without {owner}'s marker")

    def _check_proposal(
        self, process: Process, epoch: int, known: Pin | None, made: tuple[SessionKey, Identity]
    ) -> None:
        if made in self._seen:
            return
        self._seen.add(made)
        self._check_standing(process, Rank(made[1][1]))
        if known is None or epoch <= known.epoch:
            return
        if not is_majority(process, self.mesh.plan.hosts):
            self.fail(8, f"{process.name}, in a minority, proposes epoch {epoch} after {known}")

    def left(self, process: Process, messages: tuple[Message, ...]) -> None:
        """Invariant 5: write, commit, then send."""
        for message in messages:
            pins: tuple[PinRecord | None, ...] = ()
            if isinstance(message, Delta | PullChunk):
                pins = message.pins
            elif isinstance(message, ClaimAnswer):
                pins = (message.pin,)
            for pin in pins:
                if pin is not None and not process.store.is_written(pin.key):
                    self.fail(5, f"{process.name} tells of {pin} before it is on its disk")

    def heard(self, process: Process, peer: NodeName, messages: tuple[Message, ...]) -> None:
        boot = process.me.boot_id
        teller = self.mesh.hosts[peer].process
        for delta in messages if teller is not None else ():
            misplaced = isinstance(delta, Delta) and self._received.misplaced(
                process, teller, delta
            )
            if misplaced:
                self.fail(3, misplaced)
        self._received.heard(process, peer, messages)
        for message in messages:
            if isinstance(message, Replicate):
                self._requests[boot, peer, message.request] = message.pin.key
            elif isinstance(message, ReplicateAnswer) and message.verdict is Verdict.DONE:
                made = self._proposed.get((boot, message.request))
                if made is not None:
                    self.history.pairs[made] = (process.name, peer)

    def _agrees(self, backup: Process, primary: NodeName, request: int) -> None:
        """Invariant 7: a deposed primary finds no backup."""
        key = self._requests[backup.me.boot_id, primary, request]
        slot = (key[0] << 8 | key[1]) >> 6
        owners = backup.membership.ownership.owners
        ranked = sorted(owners, key=lambda owner: (weight(slot, owner), owner), reverse=True)
        if ranked[:2] != [primary, backup.name]:
            self.fail(7, f"{backup.name} agrees with {primary}, where {ranked[:2]} should decide")

    def accepted(self, process: Process, datagram: Datagram) -> None:
        """Invariant 11: a datagram counts once, and never one from before this start."""
        if datagram.sent_at < process.started_at:
            self.fail(11, f"{process.name} took a recording of {datagram.sender}")
        opened = (process.me.boot_id, datagram.sender, datagram.boot_id, datagram.counter)
        if opened in self._opened:
            self.fail(11, f"{process.name} took a datagram of {datagram.sender} twice")
        self._opened.add(opened)

    # Membership --------------------------------------------------------------------------

    def membership(self, process: Process, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, MemberChanged):
                self._check_member(process, effect)

    def _check_member(self, process: Process, changed: MemberChanged) -> None:
        member = changed.member
        if member.name == process.name:
            self._incarnations[member.name] = max(
                member.incarnation, self._incarnations.get(member.name, 0)
            )
            return
        said = self.mesh.hosts[member.name].highest_incarnation
        if member.incarnation > max(said, self._incarnations.get(member.name, 0)):
            self.fail(1, f"{process.name} holds {member}, which never said so")
        life = (process.me.boot_id, member.name, member.boot_id, member.incarnation)
        before = self._states.get(life, MemberState.ALIVE)
        if member.state < before:
            self.fail(1, f"{process.name} took {member} back from {before.name}")
        self._states[life] = member.state
        if member.state is MemberState.DEAD:
            self._check_death(process, member.name)

    def _check_death(self, process: Process, name: NodeName) -> None:
        """Invariant 2: who is well is not given up."""
        host = self.mesh.hosts[name]
        now = self.mesh.world.now
        if host.running is None or host.running.is_paused or host.has_left:
            return
        if not self.history.is_touched(name, now) and not self.history.is_touched(
            process.name, now
        ):
            self.fail(2, f"{process.name} gave up {name}, which is well")

    # Answers -----------------------------------------------------------------------------

    def asked(self, process: Process, key: SessionKey) -> int:
        self._tickets += 1
        least = -1
        if process.store.get(key) is None:
            lives = [
                known.pin.epoch
                for known in self.history.confirmed[key].values()
                if known.until > self.mesh.world.now
            ]
            least = max(lives, default=-1)
        self._asks[self._tickets] = Ask(process, key, self.mesh.world.now, least)
        return self._tickets

    def answered(self, ticket: int, pin: Pin) -> None:
        ask = self._asks.pop(ticket)
        self.answers += 1
        self._check_answer(ask.process, ask.key, pin)
        if pin.rank is Rank.QUORATE and pin.epoch < ask.least_epoch:
            touched = any(self.history.is_touched(name, ask.since) for name in self.mesh.hosts)
            if not touched:
                self.fail(6, f"{ask.process.name} was answered {pin} after {ask.least_epoch}")

    def followed(self, process: Process, key: SessionKey, pin: Pin) -> None:
        self.answers += 1
        self._check_answer(process, key, pin)

    def _check_answer(self, process: Process, key: SessionKey, pin: Pin) -> None:
        self.mesh.world.note(process.name, f"answers {key[:3].hex()} {identity(pin)}")
        if not pin.backend:
            self.fail(9, f"{process.name} answered {key[:3].hex()} with a tombstone")
        idle_s = self.history.use(key, pin)
        if idle_s > self.history.idle_s_max():
            self.fail(9, f"{process.name} answered {key[:3].hex()} with {pin}, idle for {idle_s}")
        if contradiction := self.direct.answered(process, key, pin):
            self.fail(21, contradiction)
        contradiction = self.history.confirm(process, key, pin)
        if contradiction and key not in self.direct.split:
            self.fail(4, contradiction)

    def unpinned(self, process: Process, key: SessionKey) -> None:
        for known in self.history.confirmed[key].values():
            known.until = min(known.until, self.mesh.world.now)

    # Time --------------------------------------------------------------------------------

    def stepped(self, process: Process) -> None:
        """After each step of a process."""
        if peer := self._received.stepped(process):
            self.fail(7, f"{process.name} has not noticed a gap in what {peer} told")
        self._note_incarnation(process)
        if process.membership.me.synced and process.me.boot_id not in self._in_sync:
            self._in_sync[process.me.boot_id] = self.mesh.world.now
            if self.mesh.plan.about:
                self._check_ready(process)

    def _check_ready(self, process: Process) -> None:
        """Invariant 15: who is in sync has what others in sync have, if it can hear of them."""
        now = self.mesh.world.now
        for other in self.mesh.processes():
            since = self._in_sync.get(other.me.boot_id, now)
            if other is process or now - since < SETTLED_S:
                continue
            if process.name in dict(self.mesh.plan.names.late):
                continue  # nobody could tell it of the others
            for key, pin in other.store.items():
                is_old = pin.stamp_ms < 1000 * (other.table_now() - SETTLED_S)
                if is_old and pin.is_live(other.table_now()) and process.store.get(key) is None:
                    self.fail(15, f"{process.name} is in sync without the table of {other.name}")

    def killed(self, process: Process) -> None:
        """In the middle of a step; what it has said of itself may have got out."""
        self._received.killed()
        self._note_incarnation(process)

    def _note_incarnation(self, process: Process) -> None:
        host = self.mesh.hosts[process.name]
        incarnation = process.membership.me.incarnation
        if incarnation > host.highest_incarnation:
            host.highest_incarnation = incarnation

    def check(self) -> None:
        """Check what takes time; called now and then."""
        self._look_at_claims()
        self._look_for_the_dead()
        self._look_at_the_cut_off()
        self._look_for_the_majority()
        self._look_at_bounds()
        self._look_at_outboxes()

    def _look_at_claims(self) -> None:
        """No client waits for ever."""
        now = self.mesh.world.now
        for ticket, ask in list(self._asks.items()):
            if not ask.process.is_running:
                del self._asks[ticket]
            elif ask.process.is_paused:
                ask.since = now
            elif now - ask.since > ANSWER_S_MAX:
                self.fail(10, f"{ask.process.name} has not answered for {ask.key[:3].hex()}")

    def _look_for_the_dead(self) -> None:
        """Invariant 2: a crash is known in time."""
        now = self.mesh.world.now
        limit_s = DEATH_WAN_S_MAX if self.mesh.plan.profile == "wan" else DEATH_S_MAX
        for host in self.mesh.hosts.values():
            if host.down_since is None or now - host.down_since < limit_s:
                continue
            for process in self.mesh.processes():
                members = {member.name: member for member in process.membership.members()}
                known = members.get(host.name)
                if known is None or not known.is_live or process.is_paused:
                    continue
                if not self.history.is_touched(process.name, now):
                    self.fail(2, f"{process.name} does not know that {host.name} has ended")

    def _look_at_the_cut_off(self) -> None:
        """Invariant 8: who was well and hears nobody any more knows in time that it is alone."""
        for process in self.mesh.processes():
            since = self.history.alone_since(process.name, self.mesh.world.now)
            if since is None or self.mesh.world.now - max(since, process.started_at) < ALONE_S_MAX:
                continue
            if process.membership.ownership.quorate:
                self.fail(8, f"{process.name} takes itself for a majority, and is alone")

    def _look_for_the_majority(self) -> None:
        """Invariant 16: more than half of the hosts are a majority, whatever names lead to."""
        if not (self.mesh.plan.names.empty or self.mesh.plan.names.dead):
            return
        now = self.mesh.world.now
        well = [
            process
            for process in self.mesh.processes()
            if now - self._in_sync.get(process.me.boot_id, now) > DEATH_S_MAX
        ]
        if 2 * len(well) > len(self.mesh.hosts):
            for process in well:
                if not process.membership.ownership.quorate:
                    self.fail(16, f"{process.name} is with a minority, and {len(well)} are well")

    def _look_at_bounds(self) -> None:
        """Invariant 13, where a plan sets a small bound."""
        for process in self.mesh.processes():
            entries = len(process.log)
            if entries > self.mesh.plan.log_entries_max:
                self.fail(13, f"the log of {process.name} holds {entries} entries")

    def _look_at_outboxes(self) -> None:
        """Invariant 10: what is said leaves with the next turn, whether or not peers speak."""
        for process in self.mesh.processes():
            if process.streams.delay_s > OUTBOX_S_MAX and not process.is_paused:
                self.fail(10, f"{process.name} keeps to itself what it says")

    @property
    def is_waiting(self) -> bool:
        """Whether some claim is under way."""
        return any(ask.process.is_running for ask in self._asks.values())
