"""The timers of the cluster's parts that age in memory: pins, overrides and self-checks."""

from typing import Final

from meshlb.cluster.mesh import Mesh
from meshlb.net import alarms

REVIEW_EVERY_S: Final = 10
"""How often a node checks whether the targets of overrides, such as backends, still exist."""

SAVE_AGES_EVERY_S: Final = 600
"""How often a node saves for how long the targets of overrides have been missing."""

FORGET_EVERY_S: Final = 2.0
"""How often expired pins are removed from memory."""

FORGET_MORE_AFTER_S: Final = 0.05
"""The pause before the next step, if one step has not removed them all."""


async def forget_expired_pins(mesh: Mesh) -> None:
    """Remove expired pins from the replication log, and compact their history."""

    def step() -> float:
        if mesh.pins.replication.trim(mesh.clock.now()):
            return FORGET_MORE_AFTER_S  # More may be left to remove.
        mesh.pins.history.archive_expired(mesh.clock.now())
        return FORGET_EVERY_S

    await alarms.repeat(step, FORGET_EVERY_S)


async def age_overrides(mesh: Mesh) -> None:
    """Age the overrides whose targets are missing, so that they expire in the end.

    Age is measured by counting steps, so that no clock jump or suspension expires an override.
    """
    running_s = 0

    def step() -> float:
        nonlocal running_s
        running_s += REVIEW_EVERY_S
        mesh.review_overrides(REVIEW_EVERY_S)
        if running_s % SAVE_AGES_EVERY_S == 0:
            mesh.overrides.save_ages()
        return REVIEW_EVERY_S

    try:
        await alarms.repeat(step, REVIEW_EVERY_S)
    finally:
        mesh.overrides.save_ages()


async def review_fitness(mesh: Mesh) -> None:
    """Run the self-checks of a node without a cluster each second, for `meshlb status`."""

    def step() -> float:
        mesh.fitness.review()
        return 1.0

    await alarms.repeat(step, 1.0)
