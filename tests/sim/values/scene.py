"""Members in a scene that a test tells step by step, in virtual time."""

import random
from typing import Any

from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    DiskRestored,
    Effect,
    KeyExpired,
    StraysOffered,
    VotersChanged,
)
from meshlb.core.consensus.value import Change, Value
from meshlb.model import NodeName
from tests.sim.values.disk import Disk
from tests.sim.values.world import Host, Hosts


class Cluster:
    """Members, and one client that waits for each answer."""

    def __init__(
        self, count: int, mode: Any = "available", *, later: int = 0, seed: int = 7
    ) -> None:
        """`count` members that begin together, and hosts that do not run yet."""
        self.world = Hosts(random.Random(seed), [f"n{number}" for number in range(count + later)])
        self.world.mode = mode
        self.hosts = list(self.world.hosts.values())
        self.answers: dict[int, Any] = {}
        self.token = 0
        self.expired: list[tuple[str, bytes]] = []
        self.left_out: list[tuple[str, VotersChanged]] = []
        """Who has learnt that others go on without its vote."""
        self.offered: list[tuple[str, StraysOffered]] = []
        self.restored: list[str] = []
        """The members that have found their own disks restored."""
        for host in self.hosts:
            host.on_effect = self.on_effect
        self.world.begin(self.hosts[:count])
        self.run(1.0)

    def on_effect(self, host: Host, effect: Effect) -> None:
        if isinstance(effect, ChangeDone):
            self.answers[effect.token] = effect.answer
        elif isinstance(effect, ChangeFailed):
            self.answers[effect.token] = effect.error
        elif isinstance(effect, KeyExpired):
            self.expired.append((host.name, effect.key))
        elif isinstance(effect, VotersChanged) and effect.is_left_out:
            self.left_out.append((host.name, effect))
        elif isinstance(effect, StraysOffered):
            self.offered.append((host.name, effect))
        elif isinstance(effect, DiskRestored) and effect.is_own:
            self.restored.append(host.name)

    def run(self, for_s: float) -> None:
        self.world.pass_time(for_s)

    def change(self, index: int, key: bytes, change: Change[Any]) -> Any:
        self.token += 1
        self.hosts[index].ask(self.token, key, change)
        self.world.pass_time(6.0, lambda: self.token in self.answers)
        return self.answers[self.token]

    def put(self, index: int, key: bytes, data: bytes | None, lasts_s: float = 0.0) -> Any:
        ends_ms = self.world.wall_ms() + round(lasts_s * 1000) if lasts_s else 0
        value = None if data is None else Value(data, ends_ms)
        return self.change(index, key, lambda old: (value, True))

    def get(self, index: int, key: bytes) -> Any:
        return self.change(index, key, lambda old: (old, None if old is None else old.data))

    def has_lease(self, index: int, key: bytes) -> bool:
        """Whether a member now tells the value that it has without asking anybody."""
        values = self.hosts[index].values
        if values is None or values.consensus.read_leased(key, self.world.now) is None:
            return False
        values.read_locally(key)  # A client's read renews the lease.
        return True

    def voters(self, index: int) -> list[NodeName]:
        machine = self.hosts[index].machine
        assert machine is not None
        return list(machine._member.quorum.names)

    def stores(self, index: int) -> set[int]:
        """By which the voters are known."""
        machine = self.hosts[index].machine
        assert machine is not None
        return set(machine._member.quorum.names_by_store)

    def give_up(self, index: int, name: str) -> None:
        """An operator tells a member that another one will not come back."""
        values = self.hosts[index].values
        assert values is not None
        values.rounds.give_up_voter(NodeName(name))

    def rename(self, index: int, name: str) -> None:
        """Start a machine that is down under another name."""
        self.hosts[index] = self.world.rename(self.hosts[index], name)

    def boot(self, *indexes: int) -> None:
        for index in indexes:
            self.world.boot(self.hosts[index])

    def kill(self, *indexes: int) -> None:
        for index in indexes:
            self.world.kill(self.hosts[index])

    def replace_disk(self, index: int) -> None:
        """Restart a machine with an empty disk."""
        self.kill(index)
        self.hosts[index].disk = Disk()
        self.boot(index)

    def cut(self, indexes: list[int], for_s: float) -> None:
        self.world.cut_off([self.hosts[index] for index in indexes], for_s)
        self.run(2.0)  # Streams break, and who is alone takes notice.

    def heal(self) -> None:
        self.run(10.0)


def fill(cluster: Cluster, index: int, *, writer: int) -> Any:
    """Fill a disk, and return the answer to the write that shows it."""
    cluster.hosts[index].disk.is_full = True
    answer = cluster.put(writer, b"other", b"%d" % index)
    cluster.run(0.3)
    return answer


def restart(cluster: Cluster, *indexes: int) -> None:
    cluster.kill(*indexes)
    cluster.boot(*indexes)
    cluster.run(1.5)
