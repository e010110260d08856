"""Reads the overrides by which operators change the weights of a split between pools.

Spec: protocol/spec/replication.md, "Overrides".
"""

from typing import Final

from meshlb.cluster.backends.overrides import Overrides, Setting
from meshlb.config.values.pool_weights import read_weights
from meshlb.core.affinity.split import SplitOverride
from meshlb.wire.messages import SettingOverride

SPLIT: Final = Setting("split", SplitOverride)
"""The setting for the weights of a split. An override's scope is the name of the split."""


def split_override_of(override: SettingOverride) -> SplitOverride | None:
    """Return the weights in `override`; None if it is a reset, or does not fit its split.

    A reset is an override that only undoes earlier ones.
    """
    value = SPLIT.value_of(override)
    try:
        # A split is named after its pools, so this checks that the weights are for those pools.
        return value if value and read_weights(value.weights).name == override.scope else None
    except ValueError:
        return None


def split_overrides(overrides: Overrides) -> dict[str, SplitOverride]:
    """Return the overrides in force, by the names of their splits."""
    values = {override.scope: split_override_of(override) for override in overrides.settings(SPLIT)}
    return {name: value for name, value in values.items() if value is not None}
