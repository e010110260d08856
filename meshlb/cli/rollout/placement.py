"""Decides where a drained backend's sessions go in a rollout, so that few have to move again.

Suppose web1 is *done* (it has the new release), web2 is being emptied, and web3 is next. Sessions
that went to web3 would soon move again, so web1 gets as many as `LOAD_MAX` allows.
"""

import math
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from meshlb.model import WEIGHT_MAX

LOAD_MAX: Final = 1.5
"""An updated backend gets moved sessions only up to this multiple of its fair share."""

TARGETS_MAX: Final = 50
"""The most backends that one move names, so that it fits a request; the emptiest are chosen."""


class TargetBackend(NamedTuple):
    """A backend that can take over sessions of the drained backend."""

    weight: int
    pins: int


def destinations(
    moving: int, targets: Mapping[str, TargetBackend], done: Collection[str]
) -> dict[str, int]:
    """Return weights that spread `moving` sessions, preferring the updated backends in `done`.

    Only the sessions that would overload these go to the other `targets`.
    """
    moving = max(1, moving)
    fair = (moving + sum(each.pins for each in targets.values())) / sum(
        each.weight for each in targets.values()
    )
    first = {name: target for name, target in targets.items() if name in done}
    rest = {name: target for name, target in targets.items() if name not in done}
    room = sum(
        max(0, math.ceil(LOAD_MAX * fair * each.weight) - each.pins) for each in first.values()
    )
    return scaled(_fill(first, min(moving, room)) | _fill(rest, moving - room))


def scaled(parts: Mapping[str, float]) -> dict[str, int]:
    """Return the largest `parts` as weights that a move accepts."""
    total = sum(parts.values()) or 1
    largest = sorted(parts, key=lambda name: -parts[name])[:TARGETS_MAX]
    return {name: round(WEIGHT_MAX * parts[name] / total) for name in largest}


def _fill(targets: Mapping[str, TargetBackend], count: int) -> dict[str, float]:
    """Divide `count` sessions so that the emptiest backends end up level."""
    while targets and count > 0:
        pins = sum(each.pins for each in targets.values())
        weight = sum(each.weight for each in targets.values())
        parts = {
            name: (count + pins) * each.weight / weight - each.pins
            for name, each in targets.items()
        }
        if min(parts.values()) > 0:
            return parts
        targets = {name: target for name, target in targets.items() if parts[name] > 0}
    return {}
