"""A separate program that reads every page of a store: `python walk.py DIRECTORY`.

LMDB trusts its pages. A damaged page can cause an error, an endless loop or the end of the process,
so `meshlb.store.integrity` has this program read a store that may be damaged. The exit status is 0
for a sound store. For a damaged one, the program prints the fault and exits with `DAMAGED`, or a
signal ends it, which is SIGPROF for an endless loop. Any other problem is only written to stderr.

Imports nothing of meshlb, and not even `pathlib`, to start fast.
"""

import os
import signal
import sys
from collections import deque

import lmdb

TABLES_MAX = 32
"""The most tables in one LMDB file, with room for those of later versions."""

DAMAGED = 1

WALK_S_MAX = 120
BYTES_PER_S_MIN = 10_000_000
"""Limits of the processor time, because a damaged tree may have no end. A million pins, a hundred
megabytes, take half a second. The time of the disk, which may be slow, is not limited."""

SYSTEM_ERRORS = (
    lmdb.DiskError,
    lmdb.LockError,
    lmdb.MemoryError,
    lmdb.ReadonlyError,
    lmdb.VersionMismatchError,
)
"""System errors, which do not mean that the store is damaged; nor does a plain `lmdb.Error`."""


def walk(directory: str | os.PathLike[str]) -> None:
    """Read everything once.

    Reading a page beyond the end of the file would kill the process, so a file that is too short is
    made longer first. Pages that were never written and never needed do no harm; all others are
    noticed.

    Raises:
        lmdb.Error: the store is damaged.
    """
    path = os.path.join(directory, "data.mdb")
    environment = lmdb.open(
        str(directory), readonly=True, lock=False, create=False, max_dbs=TABLES_MAX
    )
    length_bytes = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
    if os.path.getsize(path) < length_bytes:
        os.truncate(path, length_bytes)
    # A compacting copy follows every page of every tree, and counts the free ones.
    with open(os.devnull, "wb") as nowhere:
        environment.copyfd(nowhere.fileno(), compact=True)
    with environment.begin() as transaction:
        for name in list(transaction.cursor().iternext(values=False)):
            table = environment.open_db(name, txn=transaction, create=False)
            deque(transaction.cursor(table), maxlen=0)
    environment.close()


if __name__ == "__main__":
    place = sys.argv[1]
    seconds = WALK_S_MAX + os.path.getsize(os.path.join(place, "data.mdb")) / BYTES_PER_S_MIN
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        walk(place)
    except lmdb.Error as error:
        if isinstance(error, SYSTEM_ERRORS) or type(error) is lmdb.Error:
            sys.exit(str(error))
        print(error)
        sys.exit(DAMAGED)
