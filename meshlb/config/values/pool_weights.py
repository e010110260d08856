"""Parses and names a `split`, such as `{ stable = 95, canary = 5 }`, in a file or an override."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from meshlb.config.schema.table import shortened
from meshlb.config.values.kinds import entry_fault, public_kind
from meshlb.model import BACKUP_WEIGHT, WEIGHT_MAX, PoolName

POOLS_MAX: Final = 8
"""The most pools of a split. A session that a node does not remember is looked for in each."""

BACKUP: Final = "backup"
"""How a file writes `BACKUP_WEIGHT`."""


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
        return " ".join(f"{pool}={BACKUP if n == BACKUP_WEIGHT else n}" for pool, n in self)


class FixedShares(PoolWeights):
    """The weights of a Gateway API rule: the share of a pool without backends gets errors.

    Only `kubernetes.gateway.backends` creates these, and it checks that API's limits.
    """

    __slots__ = ()
    __hash__ = PoolWeights.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, FixedShares) and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other


def split_name(pools: Iterable[str]) -> str:
    """Return the name that all splits between these pools share, such as `canary+stable`."""
    return shortened("+".join(sorted(pools)))


def read_weights(raw: Any) -> PoolWeights:
    """Return the weights in a table of numbers.

    Raises:
        ValueError: it is not what `NUMBERS` describes.
    """
    if not isinstance(raw, Mapping) or not 2 <= len(raw) <= POOLS_MAX:
        raise ValueError("not a table of several pools")
    for pool, weight in raw.items():
        if type(weight) is not int or not 0 <= weight <= WEIGHT_MAX:
            raise entry_fault(pool, f"expected a whole number from 0 to {WEIGHT_MAX}")
    if not any(raw.values()):
        raise ValueError("no pool takes new sessions")
    return PoolWeights(raw.items())


def _read_with_backups(raw: Any, directory: Path) -> PoolWeights:
    if isinstance(raw, FixedShares):
        return raw
    table = raw if isinstance(raw, Mapping) else {}
    weights = read_weights({pool: 0 if each == BACKUP else each for pool, each in table.items()})
    return PoolWeights((pool, BACKUP_WEIGHT if raw[pool] == BACKUP else n) for pool, n in weights)


NUMBERS: Final = (
    f"a table of 2 to {POOLS_MAX} pools with weights from 0 to {WEIGHT_MAX}, not all of them 0, "
    "such as { stable = 95, canary = 5 }"
)

POOL_WEIGHTS: Final = public_kind(
    f'{NUMBERS}; a weight may also be "{BACKUP}"', _read_with_backups, is_text=False
)
