"""Whether what clients saw of a key is what one copy of the value could have shown them.

Owns the operations of clients with their begin and end, and the search for an order of them. Each
operation takes effect at one moment between its begin and its end; one without an answer at some
moment after its begin, or never. Each append adds two bytes that no other adds, so nearly every
answer says where its operation belongs, and the search is short.

The method is that of Wing and Gong, with the memory of Lowe: "Testing for linearizability" (2017).
"""

import math
from dataclasses import dataclass
from typing import Final

State = tuple[bytes, float]
"""All that was appended and not deleted since, and when it expires."""

CLOCK_S: Final = 0.001
"""How far wall clocks may be from the right time, before and after it."""

STEPS_MAX: Final = 200_000
"""Of one search; more means that the history was badly chosen, and not that it is wrong."""


@dataclass(slots=True)
class Operation:
    """One operation of a client."""

    kind: str
    """`append`, `read` or `delete`."""
    key: bytes
    addition: bytes
    """What is appended."""
    began: float
    place: str = ""
    ended: float = math.inf
    answer: bytes | None = None
    """The value as it was before the operation; None: nobody knows whether it happened."""
    expires_at: float = math.inf
    """When the value that was appended to expires."""

    def sees(self, state: State) -> list[bytes]:
        """What this operation may find."""
        data, expires_at = state
        is_there = self.began <= expires_at + CLOCK_S
        return [data] * is_there + [b""] * (self.ended >= expires_at - CLOCK_S)

    def next(self, seen: bytes, state: State) -> State:
        """The value after this operation."""
        if self.kind == "append":
            return seen + self.addition, self.expires_at
        return (b"", math.inf) if self.kind == "delete" or not seen else state


def fault_in(operations: list[Operation]) -> str | None:
    """None where an order exists; else what stands in its way."""
    answered = sorted((o for o in operations if o.answer is not None), key=lambda o: o.began)
    observed = {o.answer[at : at + 2] for o in answered for at in range(0, len(o.answer), 2)}
    # An append that nobody has seen explains nothing, unless it has made the value expire.
    open_ended = [
        o
        for o in operations
        if o.answer is None
        and (o.kind == "delete" or o.addition in observed or o.expires_at < math.inf)
    ]
    everything = answered + open_ended
    by_end = sorted(range(len(answered)), key=lambda place: answered[place].ended)
    all_answered = (1 << len(answered)) - 1
    seen: set[tuple[int, State]] = set()
    stack: list[tuple[int, State]] = [(0, (b"", math.inf))]
    furthest = 0
    while stack:
        done, state = stack.pop()
        if done & all_answered == all_answered:
            return None
        if (done, state) in seen:
            continue
        seen.add((done, state))
        if len(seen) > STEPS_MAX:
            return "too many orders to try"
        if (done & all_answered).bit_count() > (furthest & all_answered).bit_count():
            furthest = done
        soonest = next(answered[place].ended for place in by_end if not done >> place & 1)
        for place, operation in enumerate(everything):
            if done >> place & 1 or operation.began > soonest:
                continue
            for data in operation.sees(state):
                if operation.answer is None or operation.answer == data:
                    stack.append((done | 1 << place, operation.next(data, state)))
    rest = [o for place, o in enumerate(answered) if not furthest >> place & 1]
    return "no order explains " + "; ".join(map(str, rest[:4]))
