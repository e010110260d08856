"""Claim machines with a slow or half-broken member, while members resign and one may crash.

python -m tests.sim.sick_claims --seeds 20000 [--first 0]
python -m tests.sim.sick_claims --seed 7

Far faster than whole nodes. Each node derives its view from the reports that have reached it, and
these overtake the streams, as gossip does. Fitness is replaced by chance. No fault excuses two
agreed backends or a lost pin here.
"""

from dataclasses import dataclass, replace
from random import Random

from meshlb.core.membership.events import ViewChanged
from meshlb.core.membership.members import Member
from meshlb.core.pins.events import PeerMessages
from meshlb.core.pins.pin import record_from_pin
from meshlb.model import Address, MemberState, NodeName, SessionKey
from meshlb.wire.messages import PullChunk
from tests.sim.claims_sim import ClaimsSim
from tests.sim.command import arguments, execute

SETTLED_S = 1.2
CHANGES = 3
KEYS_PER_CHANGE = 3


@dataclass(frozen=True)
class SickPlan:
    seed: int

    @property
    def replay(self) -> str:
        return f"python -m tests.sim.sick_claims --seed {self.seed}"


class SickRun:
    """One seed, carried out at once; implements `tests.sim.command.Result`."""

    def __init__(self, plan: SickPlan) -> None:
        self.plan = plan
        self._rng = rng = Random(f"{plan.seed}/sick")
        self._sim = sim = ClaimsSim(plan.seed, nodes=rng.choice((2, 3, 3, 4, 5, 5)))
        self._names, self._story = list(sim.nodes), list[str]()
        alive, address = MemberState.ALIVE, Address("10.0.0.1", 7946)
        members = {
            name: Member(name, address, node.log.boot_id, 0, alive, True, name, 0.0)
            for name, node in sim.nodes.items()
        }
        self._known = {name: dict(members) for name in members}
        self._views: dict[NodeName, ViewChanged] = {}
        sim.pass_time(SETTLED_S)
        for name, member in members.items():
            self._learn(name, member)
        sim.pass_time(0.3)
        self._misbehave(rng.choice(self._names))
        sim.lag_s.clear()
        sim.pass_time(4.0)
        self._repair()
        sim.pass_time(8.0)
        findings = sim.finish()
        self.violation = f"findings: {findings}" if findings else None
        self.answers = sum(sim.outcomes.values())

    def __str__(self) -> str:
        return f"{len(self._names)} nodes, {self.answers} answers"

    def evidence(self) -> str:
        return "\n".join(self._story)

    def _misbehave(self, sick: NodeName) -> None:
        sim, rng = self._sim, self._rng
        ways = [way for name in self._names if name != sick for way in ((sick, name), (name, sick))]
        crash_at = rng.randrange(2 * CHANGES)
        for change in range(CHANGES):
            # Lost segments, a stutter and a way that is cut for a while all stall a stream.
            bad = rng.choice((ways, ways[::2], ways[1::2], rng.sample(ways, len(ways) // 2)))
            sim.lag_s = dict.fromkeys(bad, rng.choice((0.05, 0.15, 0.45, 1.5)))
            self._story.append(f"{sim.now:.3f} slow: {sim.lag_s}")
            for _ in range(KEYS_PER_CHANGE):
                key = SessionKey(rng.randbytes(16))
                for place, name in enumerate((sick, *rng.sample(self._names, 2))):
                    sim.after(rng.random() * 0.3 * place, sim.claim, name, key, rng.random() < 0.1)
            anybody = rng.choice(self._names)
            sim.after(rng.random() * 0.2, self._toggle, rng.choice((sick, sick, anybody)))
            if change == crash_at:
                sim.after(rng.random() * 0.2, self._crash, rng.choice(self._names))
            sim.pass_time(rng.choice((0.05, 0.3, 1.0)))

    def _toggle(self, name: NodeName) -> None:
        if not self._sim.nodes[name].is_down:
            me = self._known[name][name]
            self._report(replace(me, term=me.term + 1))

    def _crash(self, name: NodeName) -> None:
        self._sim.crash(name)
        self._report(replace(self._known[name][name], state=MemberState.DEAD))

    def _report(self, member: Member) -> None:
        self._story.append(f"{self._sim.now:.3f} {member.name} {member.state.name} {member.term}")
        self._learn(member.name, member)
        late_s = self._rng.choice((0.01, 0.1, 1.0))
        for name in self._names:
            self._sim.after(self._rng.random() * late_s, self._learn, name, member)

    def _learn(self, name: NodeName, member: Member) -> None:
        known = self._known[name]
        known[member.name] = max(known[member.name], member, key=lambda m: (m.term, m.state))
        view = ViewChanged.from_members(known.values(), quorate=True)
        if self._views.get(name) != view:
            self._views[name] = view
            self._sim.nodes[name].receive(view)

    def _repair(self) -> None:
        """Compare tables after a crash, which may have cut off much of a slow stream."""
        sim = self._sim
        live = [node for node in sim.nodes.values() if not node.is_down]
        for node in live if len(live) < len(sim.nodes) else ():
            pins = tuple(record_from_pin(key, pin, now=sim.now) for key, pin in node.store.items())
            for other in live:
                other.receive(PeerMessages(node.name, (PullChunk(1, pins, True),)))


if __name__ == "__main__":
    execute(arguments("tests.sim.sick_claims", __doc__).parse_args(), SickPlan, SickRun, parts=())
