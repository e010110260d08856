"""Parses and names a `split`, such as `{ stable = 95, canary = 5 }`.

A split divides the new sessions of a route, a listener or an `sni` rule between pools. Its weights
come from the configuration, or from an override that a command has set.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from meshlb.config.schema.table import shorten_to_label
from meshlb.config.values.kinds import entry_fault, public_kind
from meshlb.model import BACKUP_WEIGHT, WEIGHT_MAX, PoolName

POOLS_MAX: Final = 8
"""The most pools of a split.

If a node does not remember the pool of a session, it has to search each of them.
"""

BACKUP_WORD: Final = "backup"
"""The word that stands for `BACKUP_WEIGHT` in a file.

A backup pool gets new sessions only if no other pool of the split can accept them.
"""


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
        return " ".join(
            f"{pool}={BACKUP_WORD if weight == BACKUP_WEIGHT else weight}" for pool, weight in self
        )


class FixedShares(PoolWeights):
    """The weights of a Gateway API rule, whose shares stay fixed even if a pool has no backends.

    The requests in the share of such a pool get errors. So these weights never equal plain
    `PoolWeights`. Only `kubernetes.gateway.backends` creates them, and it checks that API's limits.
    """

    __slots__ = ()
    __hash__ = PoolWeights.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, FixedShares) and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other


def split_name(pools: Iterable[str]) -> str:
    """Return the name that all splits between these pools share, such as `canary+stable`."""
    return shorten_to_label("+".join(sorted(pools)))


def read_weights(raw: Any) -> PoolWeights:
    """Return the weights in a table of numbers.

    Raises:
        ValueError: it is not what `WEIGHTS_DESCRIPTION` describes.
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
    """Read the weights of a configuration, in which a pool may also be a backup."""
    if isinstance(raw, FixedShares):
        return raw  # It does not come from a file, and has been checked already.
    table = raw if isinstance(raw, Mapping) else {}
    # Backup pools count as 0 for the validation, and get their special weight afterwards.
    weights = read_weights(
        {pool: 0 if value == BACKUP_WORD else value for pool, value in table.items()}
    )
    return PoolWeights(
        (pool, BACKUP_WEIGHT if raw[pool] == BACKUP_WORD else weight) for pool, weight in weights
    )


WEIGHTS_DESCRIPTION: Final = (
    f"a table of 2 to {POOLS_MAX} pools with weights from 0 to {WEIGHT_MAX}, not all of them 0, "
    "such as { stable = 95, canary = 5 }"
)

POOL_WEIGHTS: Final = public_kind(
    f'{WEIGHTS_DESCRIPTION}; a weight may also be "{BACKUP_WORD}"',
    _read_with_backups,
    is_text=False,
)
