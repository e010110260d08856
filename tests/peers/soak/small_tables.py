"""Runs a node whose bounded tables reach their limits in the first minutes of a soak.

At the soak's 150 new users a minute, their real limits would take hours to reach. Until then they
grow by about 0.1 MB a minute, which looks like a leak, and their evictions are never tried.
"""

import runpy
import sys
from importlib import import_module

LIMITS = (
    ("store.pins.pin_journal", "BATCH_PINS_MIN", 512),  # Each worker has a copy of the batch.
    ("cluster.pins.history", "ARCHIVE_BYTES_MAX", 64 << 10),
    ("cluster.pins.move_log", "MOVES_MAX", 128),
    ("core.monitoring.served_before", "TABLE_SIZE_MAX", 64),
    ("core.monitoring.served_before", "EVICTED_AT_ONCE", 4),
    ("logs.recent_events", "EVENTS_MAX", 128),
    ("logs.recent_moves", "SUMS_MAX", 16),
    ("core.consensus.proposer", "LAST_WRITTEN_MAX", 128),
    ("cluster.transport.broadcasts", "HANDLED_MAX", 256),
    ("store.values.lmdb_values", "JOURNALED_KEYS_MAX", 128),
)

if __name__ == "__main__":
    sys.modules.setdefault("rich", None)  # `meshlb run` does this before any other import.
    for path, name, limit in LIMITS:
        module = import_module(f"meshlb.{path}")
        assert getattr(module, name) > limit, name
        setattr(module, name, limit)
    runpy.run_module("meshlb", run_name="__main__")
