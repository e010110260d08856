"""The counters by which a process notices that a pin has moved, without looking it up."""

from typing import Final

CHANGE_COUNTERS: Final = 1 + (1 << 16)
"""The length of `StickTable.change_counters`: one global counter, and one for each value of a key's
first two bytes.
"""


def counter_index_of(change_counters: memoryview, key: bytes) -> int:
    """Return the index of the change counter for `key`, which a few other keys use too."""
    return 1 + (key[0] << 8 | key[1]) % (len(change_counters) - 1)


def change_count_of(change_counters: memoryview, key: bytes) -> int:
    """Return a number that changes when the pin of `key` moves; 0 if moves are not tracked."""
    global_count = change_counters[0]
    return global_count and global_count + change_counters[counter_index_of(change_counters, key)]
