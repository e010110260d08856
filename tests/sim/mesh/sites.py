"""Partial partitions: the link between two sites fails, while a third place reaches both.

Owns: these plans, and invariant 18: just one strict site agrees on pins, and that does not flap.
In the default mode both sites hash new keys, and keep their duties.
"""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import combinations, product
from random import Random

from meshlb.core.fitness.checks import Duty
from meshlb.core.membership.ties import HOLD_DOWN_S
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.model import BackendName, BootId, KeySource, NodeName, SessionKey
from meshlb.wire.messages import Rank
from meshlb.wire.versions import OUR_VERSIONS, Feature
from tests.sim.mesh.clients import POOL
from tests.sim.mesh.judge import Judge
from tests.sim.mesh.mesh import SimMesh
from tests.sim.mesh.plan import NOBODY, Fault, Plan, Sites, draw_plan
from tests.sim.mesh.process import Process
from tests.sim.mesh.variants import Direction

WITHOUT_TIES = replace(OUR_VERSIONS, features=OUR_VERSIONS.features & ~Feature.TIES)
"""What a member announces that is not strict."""

CUT_AT = 8.0
BROKEN_S = 28.0
"""A tie is broken this long after the last fault; new visitors then get two more seconds."""

VISITORS = 8

LAYOUTS = (*[(1, 1)] * 6, *[(2, 1)] * 2, *[(2, 2)] * 6, (3, 2), (3, 3))

COURSES = (
    "steady", "one site blind", "flapping", "middle restarts", "middle is away", "site is lost",
    "node restarts", "anything",
)  # fmt: skip


def partial_plan(
    plan: Plan, roll: Direction | None = None, *, course: str = "", layout: tuple[int, ...] = ()
) -> Plan:
    """Return the plan of a seed for two sites; `course` and `layout` overrule the seed."""
    rng = Random(f"{plan.seed}/partial")
    course, layout = course or rng.choice(COURSES), layout or rng.choice(LAYOUTS)
    drawn = draw_plan(plan.seed, nodes=sum(layout) + 1, steps=60)
    middle, *hosts = rng.sample(drawn.hosts, len(drawn.hosts))
    sides = tuple(hosts[: layout[0]]), tuple(hosts[layout[0] :])
    witness = middle if rng.random() < 0.7 else NOBODY
    out = tuple(product(*sides))
    back = tuple(way[::-1] for way in out)
    cut = Fault(CUT_AT, "cut", ways=rng.choice((out + back, out + back, out, back)))
    faults, sites = _course(rng, course, cut, middle, Sites(sides))
    if course == "anything":
        faults += [replace(each, at=CUT_AT + rng.uniform(0, 25)) for each in drawn.faults]
    if roll:
        faults += _restarts(rng, roll, drawn.hosts, witness)
        sites = replace(sites, is_lively=False, changes_max=None)
    cut_at = faults[-1].until + 6.0 if course == "flapping" and not roll else CUT_AT
    lasts_s = max([cut_at, *(each.until if each.for_s < 99 else each.at for each in faults)])
    lasts_s += BROKEN_S if sites.is_lively else 15.0
    faults.append(replace(cut, at=cut_at, for_s=lasts_s + 2.0 - cut_at))
    pace = (lasts_s + 30.0) / drawn.lasts_s  # Clients go on while the sites reunite.
    return replace(
        drawn,
        replay=f"{plan.replay} PARTIAL=1" + (f" ROLL={roll}" if roll else ""),
        profile=rng.choice(("lan", "wan", "wan")),
        lasts_s=lasts_s,
        ttl_s=1_200.0,
        is_single=False,
        is_strict=rng.random() < 0.5,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        steps=tuple(replace(it, at=it.at * pace) for it in drawn.steps if it.host != witness),
        versions=WITHOUT_TIES if roll == "up" else OUR_VERSIONS,
        witness=witness,
        sites=sites,
    )


def _course(
    rng: Random, course: str, cut: Fault, middle: NodeName, sites: Sites
) -> tuple[list[Fault], Sites]:
    """Return what happens in addition to the lasting cut, and what is expected then."""
    at, side = CUT_AT + rng.uniform(0, 25), rng.choice(sites.sides)
    is_even = len(sites.sides[0]) == len(sites.sides[1])
    steady = replace(sites, changes_max=1)
    match course:
        case "steady":
            return [], steady
        case "one site blind":  # A smaller site has no majority, even with the middle.
            return [], replace(steady, blind=side if is_even else sites.sides[1])
        case "flapping":
            down_s, up_s = rng.uniform(3, 20), rng.uniform(1, 12)
            times = (CUT_AT + turn * (down_s + up_s) for turn in range(2))
            return [replace(cut, at=each, for_s=down_s) for each in times], steady
        case "middle restarts":
            return [Fault(at, rng.choice(("crash", "leave")), 1.0, middle)], steady
        case "middle is away":
            return [Fault(at, "crash", rng.uniform(5, 25), middle, is_power_lost=True)], steady
        case "site is lost":
            lost = side if is_even else sites.sides[1]
            return [Fault(at, "crash", 999, each, is_power_lost=True) for each in lost], sites
        case "node restarts":
            return [Fault(at, rng.choice(("crash", "leave")), 1.0, side[0])], sites
        case _:
            return [], replace(sites, is_lively=False)


def _restarts(
    rng: Random, roll: Direction, hosts: tuple[NodeName, ...], witness: NodeName
) -> list[Fault]:
    """Return the restarts of some hosts, or of all, with or without the role TIES."""
    then = OUR_VERSIONS if roll == "up" else WITHOUT_TIES
    as_witness = replace(then, features=then.features | Feature.WITNESS)
    return [
        Fault(at, kind, 1.0, host, versions=as_witness if host == witness else then)
        for host in rng.sample(hosts, rng.choice((1, len(hosts) - 1, len(hosts))))
        for at, kind in [(rng.uniform(5, 35), rng.choice(("leave", "crash")))]
    ]


class SiteJudge:
    """Checks how the hosts of a run deal with ties."""

    def __init__(self, mesh: SimMesh, judge: Judge) -> None:
        self._mesh, self._judge, self._sites = mesh, judge, mesh.plan.sites
        self._changes: Counter[BootId] = Counter()
        self._mixed: Counter[BootId] = Counter()

    @property
    def hold_down_s(self) -> float:
        """How long a process that has stood aside may wait before it returns."""
        changes = max(self._changes.values(), default=0)
        return HOLD_DOWN_S * 2 ** ((changes - 1) // 2) if changes else 0.0

    def check(self) -> None:
        """Check what must hold at all times."""
        keepers = [each for each in self._mesh.keepers() if not each.is_paused]
        for process in keepers:
            self._check_changes(process)
        majority = [each for each in keepers if _may_agree(each)]
        for one, other in combinations(majority, 2):
            views = one.membership.ownership, other.membership.ownership
            if other.name in views[0].other_side and one.name in views[1].other_side:
                self._judge.fail(18, f"{one.name} and {other.name} each go on without the other")

    def _check_changes(self, process: Process) -> None:
        me, sites = process.membership.me, self._sites
        if me.stands_aside != self._changes[me.boot_id] % 2:
            self._changes[me.boot_id] += 1
            limit = sites and self._mesh.world.now < self._mesh.healed_at and sites.changes_max
            if limit and self._changes[me.boot_id] > limit:
                self._judge.fail(18, f"{me.name} has returned, although the link is not stable")
        is_mixed = me.stands_aside and any(
            each.is_live and Feature.TIES not in each.versions.features
            for each in process.membership.members()
        )
        self._mixed[me.boot_id] = self._mixed[me.boot_id] + 1 if is_mixed else 0
        if self._mixed[me.boot_id] > 2:
            self._judge.fail(18, f"{me.name} stands aside next to a member without TIES")

    def check_one_serves(self, run_until: Callable[[float], None]) -> None:
        """Send new visitors to all nodes. Just one site, which has backends, must agree on pins."""
        sites, fail = self._sites, self._judge.fail
        if sites is None or not sites.is_lively or not self._is_cut(sites):
            return
        nodes = [each for each in self._mesh.keepers() if each.membership.me.synced]
        if not self._mesh.plan.is_strict:
            self._check_both_serve(sites, nodes)
            return
        pins = {each.name: self.visit(each) for each in nodes}
        run_until(self._mesh.world.now + 1.9)
        agreed = {name: sum(pin.rank is Rank.QUORATE for pin in pins[name]) for name in pins}
        counts = {side: {agreed[name] for name in side if name in agreed} for side in sites.sides}
        serving = [side for side in sites.sides if counts[side] == {VISITORS}]
        if sum(map(any, counts.values())) > 1:
            fail(18, f"both sites agree on pins: {agreed}")
        if not serving or serving[0] == sites.blind:
            fail(18, f"no site with backends agrees on all {VISITORS} new pins: {agreed}")
        for each in nodes:
            has_redis = Duty.REDIS not in each.dispatcher.fitness.given_up(each.name)
            if not has_redis and each.membership.ownership.other_side:
                fail(18, f"{each.name} refuses its Redis clients")

    def _check_both_serve(self, sites: Sites, nodes: list[Process]) -> None:
        if not self._mesh.plan.witness and len(sites.sides[1]) == 1:
            return  # A single member claims through the node in the middle.
        if not all(any(each.name in side for each in nodes) for side in sites.sides):
            return  # A site is lost.
        keys = [SessionKey(self._mesh.rng.randbytes(16)) for _ in range(100)]
        for each in nodes:
            if each.membership.me.stands_aside or each.dispatcher.fitness.given_up(each.name):
                self._judge.fail(18, f"{each.name} gives way because of the link alone")
            # At that time no earlier claim is a reason to hash.
            if not all(each.pins.claims.may_decide_alone(key, math.inf) for key in keys):
                self._judge.fail(18, f"{each.name} does not hash all new keys")

    def _is_cut(self, sites: Sites) -> bool:
        """Return whether the link is down; a shrunk plan may lack that fault."""
        one, other = (side[0] for side in sites.sides)
        return not (self._mesh.network.passes(one, other) and self._mesh.network.passes(other, one))

    def visit(self, process: Process) -> list[Pin]:
        """Claim new keys, and return the list that will get their pins."""
        pins: list[Pin] = []

        def claim() -> None:
            key = SessionKey(self._mesh.rng.randbytes(16))
            backend, by = BackendName("s1"), KeySource.SOURCE_IP
            proposal = Proposal(
                key=key, pool=POOL, backend=backend, by=by, ttl_s=1_200.0, max_age_s=None
            )
            process.claim(proposal, pins.append)

        for _ in range(VISITORS):
            process.act(claim)
        return pins


def _may_agree(process: Process) -> bool:
    return process.membership.ownership.quorate and process.membership.me.synced
