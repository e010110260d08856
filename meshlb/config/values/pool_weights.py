"""The value of a route's `split`: pools, each with a weight.

Owns what a valid split is, for the file and for operators' overrides, and its name. Must not know
whether the pools exist.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from meshlb.config.schema.table import shortened
from meshlb.config.values.kinds import entry_fault, public_kind
from meshlb.model import WEIGHT_MAX, PoolName

POOLS_MAX: Final = 8
"""The most pools of a split. A session that a node does not remember is looked for in each."""


class PoolWeights(tuple[tuple[PoolName, int], ...]):
    """The pools of a split with their weights, in the order of the file."""

    __slots__ = ()

    @property
    def pools(self) -> tuple[PoolName, ...]:
        """The names of the pools."""
        return tuple(pool for pool, _ in self)

    @property
    def name(self) -> str:
        """The name of the split; see `split_name`."""
        return split_name(self.pools)

    def __str__(self) -> str:
        return " ".join(f"{pool}={weight}" for pool, weight in self)


def split_name(pools: Iterable[str]) -> str:
    """Return the name that all splits between these pools share, such as `canary+stable`."""
    return shortened("+".join(sorted(pools)))


def read_weights(raw: Any, directory: Path | None = None) -> PoolWeights:
    """Return the weights in a table.

    Raises:
        ValueError: it is not what `POOL_WEIGHTS` allows.
    """
    if not isinstance(raw, Mapping) or not 2 <= len(raw) <= POOLS_MAX:
        raise ValueError("not a table of several pools")
    for pool, weight in raw.items():
        if type(weight) is not int or not 0 <= weight <= WEIGHT_MAX:
            raise entry_fault(pool, f"expected a whole number from 0 to {WEIGHT_MAX}")
    if not any(raw.values()):
        raise ValueError("no pool takes new sessions")
    return PoolWeights(raw.items())


POOL_WEIGHTS: Final = public_kind(
    f"a table of 2 to {POOLS_MAX} pools with weights from 0 to {WEIGHT_MAX}, not all of them 0, "
    "such as { stable = 95, canary = 5 }",
    read_weights,
    is_text=False,
)
