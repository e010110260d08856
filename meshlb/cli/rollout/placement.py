"""Decides where a drained backend's sessions go in a rollout, so that few have to move again.

Suppose web1 already has the new release, web2 is being emptied, and web3 is next. Sessions that
went to web3 would soon move again, so web1 gets as many as `LOAD_FACTOR_MAX` allows.
"""

import math
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from meshlb.model import WEIGHT_MAX

LOAD_FACTOR_MAX: Final = 1.5
"""An updated backend gets moved sessions only up to this multiple of its fair share."""

TARGETS_MAX: Final = 50
"""The most backends that one move names, so that it fits a request; the emptiest are chosen."""


class TargetBackend(NamedTuple):
    """A backend that can take over sessions of the drained backend."""

    weight: int
    pins: int
    """The number of sessions that it has."""


def destination_weights(
    moving: int, targets: Mapping[str, TargetBackend], done: Collection[str]
) -> dict[str, int]:
    """Return weights that spread `moving` sessions, preferring the backends in `done`.

    Those already have the new release. Only the sessions that would overload them go to the other
    `targets`.
    """
    moving = max(1, moving)
    total_pins = moving + sum(backend.pins for backend in targets.values())
    total_weight = sum(backend.weight for backend in targets.values())
    fair_pins_per_weight = total_pins / total_weight

    updated = {name: target for name, target in targets.items() if name in done}
    not_updated = {name: target for name, target in targets.items() if name not in done}
    capacity = sum(
        max(0, math.ceil(LOAD_FACTOR_MAX * fair_pins_per_weight * backend.weight) - backend.pins)
        for backend in updated.values()
    )
    return scale_to_weights(
        _level_up(updated, min(moving, capacity)) | _level_up(not_updated, moving - capacity)
    )


def scale_to_weights(parts: Mapping[str, float]) -> dict[str, int]:
    """Scale each backend's part of the sessions to a weight; keep only the largest parts."""
    total = sum(parts.values()) or 1
    largest = sorted(parts, key=lambda name: -parts[name])[:TARGETS_MAX]
    return {name: round(WEIGHT_MAX * parts[name] / total) for name in largest}


def _level_up(targets: Mapping[str, TargetBackend], count: int) -> dict[str, float]:
    """Divide `count` sessions so that the emptiest backends end up level, for their weights."""
    while targets and count > 0:
        total_pins = sum(backend.pins for backend in targets.values())
        total_weight = sum(backend.weight for backend in targets.values())
        parts = {
            name: (count + total_pins) * backend.weight / total_weight - backend.pins
            for name, backend in targets.items()
        }
        if min(parts.values()) > 0:
            return parts
        # Some backends are at or above that level already, so divide again without them.
        targets = {name: target for name, target in targets.items() if parts[name] > 0}
    return {}
