"""Real judges that exchange reports in virtual time; a test sets their readings and their lag."""

from dataclasses import replace
from types import SimpleNamespace

from meshlb.cluster.fitness import Fitness, Transport
from meshlb.core.fitness.checks import CLIENT_TRAFFIC_DUTIES, Check, Duty, Reading
from meshlb.core.fitness.reports import FITNESS
from meshlb.core.membership.timings import LAN
from tests.fakes.collaborators import GIVES_UP_DUTIES, ignore
from tests.fakes.mesh import a_member
from tests.sim.world import World

TICK_S = 0.5
CLIENT_DUTIES = CLIENT_TRAFFIC_DUTIES | Duty.REDIS


class FitCluster:
    """Members whose names are the letters of `names`."""

    def __init__(self, names: str = "abc", *, seed: int = 0, delay_s: float = 0.01) -> None:
        self.world, self._delay_s = World(seed), delay_s
        self.rng = self.world.chance("fitness")
        self.members = {name: a_member(name) for name in names}
        self.readings: dict[str, list[Reading]] = {name: [] for name in names}
        self.lag_s = dict.fromkeys(names, 0.0)
        self.drained: set[str] = set()
        self.nodes: dict[str, Fitness] = {}
        self.postings = self.moves = 0
        for name in names:
            self.start(name)
            self.world.after(self.rng.random() * TICK_S, self._tick, name)
        self.run(2)

    def start(self, name: str, packed: dict | None = None) -> None:
        """Start another process of a member, with the state of an upgrade or without."""
        me = self.members[name] = a_member(name, boot_id=self.members[name].boot_id + 1)
        view = SimpleNamespace(
            me=me,
            timings=LAN,
            members=lambda: (me, *(m for m in self.members.values() if m.name != name)),
        )
        transport = Transport(self._send, ignore, is_linked=lambda peer: True)
        node = self.nodes[name] = Fitness(view, lambda: self.world.now, transport)
        node.policy.bind(GIVES_UP_DUTIES)
        node.add_sensor(lambda: self.readings[name])
        node.offer(CLIENT_DUTIES, lambda: name not in self.drained)
        node.restore(packed)
        self.change(name)
        self.world.after(2 * self._delay_s, node.watch, self._count_move)

    def change(self, name: str, **changes: object) -> None:
        """Change a member in all views."""
        self.members[name] = replace(self.members[name], **changes)
        for node in self.nodes.values():
            node.on_view_changed()

    def _count_move(self) -> None:
        self.moves += 1

    def _send(self, peer: str, messages: tuple) -> None:
        self.postings += 1
        posting, delay_s = FITNESS.unpack(messages[0].payload), self.rng.random() * self._delay_s
        self.world.after(delay_s, lambda: self.nodes[peer].receive(posting.author, posting))

    def _tick(self, name: str) -> None:
        self.world.after(TICK_S, self._tick, name)
        if self.members[name].is_live:
            self.nodes[name].on_lag(self.lag_s[name] * self.rng.expovariate(1))
            self.nodes[name].tick()

    def fail(self, name: str, *checks: Check, pools: str = "", percent: int = 100) -> None:
        """Let a member fail these checks, and those of the `pools` x, y and z."""
        self.readings[name] = [Reading(name, check) for check in checks]
        self.readings[name] += [
            Reading(name, Check.POOL, pool, pool in pools, percent) for pool in "xyz"
        ]

    def run(self, seconds: float, duty: Duty = Duty.ADDRESS) -> str:
        """Let time pass, and return the live members that have then given up `duty`."""
        self.world.pass_time(seconds)
        live = [name for name, member in self.members.items() if member.is_live]
        return "".join(name for name in live if duty in self.nodes[name].given_up(name))
