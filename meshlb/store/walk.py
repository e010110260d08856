"""A separate program that reads every page of a store: `python walk.py DIRECTORY`.

LMDB trusts its pages. A damaged page can cause an error, an endless loop or the end of the process,
so `meshlb.store.integrity` has this program read a store that may be damaged. The exit status is 0
for a good store. For a damaged one, the program prints the fault and exits with `EXIT_DAMAGED`, or
a signal ends it, which is SIGPROF for an endless loop. Any other problem is only written to stderr.

Imports nothing of meshlb, and not even `pathlib`, to start fast.
"""

import os
import signal
import sys
from collections import deque

import lmdb

TABLES_MAX = 32
"""The most named databases in one LMDB file, with a reserve for those of later versions."""

EXIT_DAMAGED = 1
"""The exit status for a damaged store."""

WALK_S_MAX = 120
"""The CPU time that the walk may take, in addition to an allowance for the size of the file.

There is a limit because a damaged tree may contain a loop. Time spent waiting for the disk, which
may be slow, does not count.
"""
BYTES_PER_S_MIN = 10_000_000
"""The slowest walk that the allowance for the file's size covers, in bytes per CPU second.

A million pins, which are a hundred megabytes, normally take half a second.
"""

SYSTEM_ERRORS = (
    lmdb.DiskError,
    lmdb.LockError,
    lmdb.MemoryError,
    lmdb.ReadonlyError,
    lmdb.VersionMismatchError,
)
"""System errors, which do not mean that the store is damaged; nor does a plain `lmdb.Error`."""


def walk(directory: str | os.PathLike[str]) -> None:
    """Read every page of the store once.

    Reading a page beyond the end of the file would kill the process, so a file that is too short is
    first extended with zeros. That does no harm for pages that were never written and are not
    needed, and any other missing page is then noticed as damage.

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

    # The keys of the main database are the names of all others.
    with environment.begin() as transaction:
        for name in list(transaction.cursor().iternext(values=False)):
            table = environment.open_db(name, txn=transaction, create=False)
            deque(transaction.cursor(table), maxlen=0)  # Read all records, and keep none.
    environment.close()


if __name__ == "__main__":
    folder = sys.argv[1]
    cpu_limit_s = WALK_S_MAX + os.path.getsize(os.path.join(folder, "data.mdb")) / BYTES_PER_S_MIN
    signal.setitimer(signal.ITIMER_PROF, cpu_limit_s)
    try:
        walk(folder)
    except lmdb.Error as error:
        if isinstance(error, SYSTEM_ERRORS) or type(error) is lmdb.Error:
            sys.exit(str(error))
        print(error)
        sys.exit(EXIT_DAMAGED)
