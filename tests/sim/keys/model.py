"""What the guarantees allow a key to contain. It knows nothing of parts: small keys do the same.

protocol/guarantees.md: a minority's changes are kept, unless the majority has changed the same key.
Of two minorities, either may win.
"""

from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.sim.keys.plan import KINDS


class Content(NamedTuple):
    """The elements of a key, as a read of all returns them; None stands for a missing key."""

    elements: tuple[tuple[str, ...], ...]
    next_id: int = 0
    """The number in the id of a stream's next entry."""


State = Content | None
Effect = Callable[[State], State]

NAMES = 30
"""The number of different names of elements, so that writes also replace and remove some."""


def edit(key: str, action: str, count: int, serial: int) -> tuple[list[list[str]], Effect]:
    """Return the commands of a write, and what they do; `serial` makes its values unique."""
    if action in ("delete", "flush"):
        return [["DEL", key] if action == "delete" else ["FLUSHALL"]], lambda state: None
    if action == "expire":
        return [["PEXPIRE", key, "200"]], lambda state: None
    names = [f"name-{(serial * 7 + index) % NAMES:06}" for index in range(count)]
    if action == "remove":
        return _removal(key, names)

    values = [str(serial * 100 + index) for index in range(count)]
    added = {
        "hash": [*zip(names, values, strict=True)],
        "zset": [*zip(names, values, strict=True)],
        "set": [(name,) for name in (*names[1:], f"member-{serial}")],
    }.get(key, [(f"item-{value:>08}",) for value in values])

    def add(state: State) -> State:
        elements, next_id = state or Content(())
        if key == "list":
            return Content((*elements, *added))
        if key == "stream":
            entries = [(f"1-{next_id + at}", "a", *item) for at, item in enumerate(added)]
            return Content((*elements, *entries), next_id + count)
        return Content(tuple(sorted({it[0]: it for it in (*elements, *added)}.values())))

    if key == "stream":  # Both sides of a partition give their entries the same ids.
        return [["XADD", key, "1-*", "a", *item] for item in added], add
    command = {"hash": "HSET", "set": "SADD", "zset": "ZADD", "list": "RPUSH"}[key]
    words = [word for it in added for word in (it[::-1] if key == "zset" else it)]
    return [[command, key, *words]], add


def _removal(key: str, names: list[str]) -> tuple[list[list[str]], Effect]:
    count = len(names)

    def remove(state: State) -> State:
        if state is None:
            return None
        if key == "stream":
            return state._replace(elements=state.elements[-count:])
        if key == "list":
            kept = state.elements[count:]
        else:
            kept = tuple(it for it in state.elements if it[0] not in names)
        return Content(kept) if kept else None

    command = {
        "hash": ["HDEL", key, *names],
        "set": ["SREM", key, *names],
        "zset": ["ZREM", key, *names],
        "list": ["LPOP", key, str(count)],
        "stream": ["XTRIM", key, "MAXLEN", str(count)],
    }[key]
    return [command], remove


@dataclass
class SideKey:
    """One key at nodes that reach each other."""

    states: set[State] = field(default_factory=lambda: {None})
    majority_changes: int = 0
    has_minority_change: bool = False


class Model:
    """The allowed states of each key at each side of the present partition."""

    def __init__(self, node_count: int) -> None:
        self._everybody = frozenset(range(node_count))
        self.sides = {self._everybody: {key: SideKey() for key in KINDS}}
        self.doubtful: dict[str, set[State]] = {}
        """The keys for which a fault has left the winner open, with all their states since."""
        self.has_cut_links = False
        """Whether single links were cut since the last heal, so that any node may miss a write."""

    @property
    def is_whole(self) -> bool:
        return len(self.sides) == 1 and not self.has_cut_links

    def side_of(self, node: int) -> frozenset[int]:
        return next(side for side in self.sides if node in side)

    def is_majority(self, side: frozenset[int]) -> bool:
        return 2 * len(side) > len(self._everybody)

    def states(self, node: int, key: str) -> set[State]:
        return self.sides[self.side_of(node)][key].states

    def apply(self, node: int, key: str, effects: Iterable[Effect], *, is_certain: bool) -> None:
        """Note a write that has had one of `effects`, or unless `is_certain` perhaps none."""
        side = self.side_of(node)
        held = self.sides[side][key]
        before = held.states
        pairs = [(state, effect(state)) for effect in effects for state in before]
        held.states = {new for _, new in pairs}
        changes = {old != new for old, new in pairs}
        is_certain = is_certain and not self.has_cut_links
        if not is_certain:
            held.states |= before
        if key in self.doubtful or not is_certain or len(changes) > 1:
            self.doubtful.setdefault(key, set()).update(before, held.states)
        elif changes == {True} and self.is_majority(side):
            held.majority_changes += 1
        elif changes == {True}:
            held.has_minority_change = True

    def split(self, nodes: Iterable[int]) -> None:
        self.sides = {
            piece: deepcopy(keys)
            for side, keys in self.sides.items()
            for piece in (side.intersection(nodes), side.difference(nodes))
            if piece
        }

    def mix(self, key: str) -> None:
        """Note that each side may have got the value of any other."""
        states = self.doubtful.setdefault(key, set())
        states.update(*(keys[key].states for keys in self.sides.values()))
        for keys in self.sides.values():
            keys[key].states = {*states}

    def heal(self) -> None:
        merged = {}
        for key in KINDS:
            held = [keys[key] for keys in self.sides.values()]
            best = max((it.majority_changes, it.has_minority_change) for it in held)
            winners = [it for it in held if (it.majority_changes, it.has_minority_change) == best]
            states = self.doubtful.pop(key, set())
            merged[key] = SideKey(
                states.union(*(it.states for it in (held if states else winners)))
            )
        self.sides = {self._everybody: merged}
        self.has_cut_links = False
