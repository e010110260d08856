"""Everything that a node keeps on its disk.

There are two LMDB stores: `pins` has the stick table, and `values` has the replicated key-value
data. `files` handles the small state files next to them. `environment` manages the files of LMDB,
and `directory` opens a store after `integrity` has checked it for damage.

This package only stores what it is given. The rules by which nodes agree are in `meshlb.core`.
"""

from meshlb.store.directory import open_pins
from meshlb.store.integrity import Owner
from meshlb.store.pins.lmdb_pins import LmdbPins

__all__ = ["LmdbPins", "Owner", "open_pins"]
