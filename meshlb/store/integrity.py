"""Checks whether the LMDB store in a directory can be trusted, and renames its files if not.

Three files next to the store help with that:

* `clean` is written when a node closes the store, and has the size and mtime of the LMDB file. If
  it is missing or does not match, every page is read at the next start.
* `owner` names the cluster and the node to which the store belongs, because the data of one
  cluster must not reach another.
* `release` has the version that last opened the store, for the migrations of later releases.
  0.10.0 neither writes nor removes it.
"""

import os
import signal
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import structlog

from meshlb.errors import DamagedStoreError, StoreError, UnusableStoreError
from meshlb.files.atomic_writes import fsync_directory
from meshlb.files.existence import file_exists
from meshlb.files.kept_program import child_python
from meshlb.records import dataclass
from meshlb.store import walk
from meshlb.store.damaged_files import set_file_aside, unused_suffix
from meshlb.store.files import read_private, write_private
from meshlb.version import current_version

DATA_FILE: Final = "data.mdb"
LOCK_FILE: Final = "lock.mdb"
CLEAN_FILE: Final = "clean"
OWNER_FILE: Final = "owner"
RELEASE_FILE: Final = "release"
PINS: Final = "pins"
"""The default for the `contents` arguments, which tell error messages what a store holds."""

DAMAGE_SIGNALS: Final = frozenset(
    {
        signal.SIGABRT,
        signal.SIGALRM,
        signal.SIGBUS,
        signal.SIGFPE,
        signal.SIGILL,
        signal.SIGPROF,
        signal.SIGSEGV,
    }
)
"""The signals by which a damaged store kills a process that reads it.

Any other signal comes from outside: from the kernel's OOM killer, a supervisor or an operator.
"""

_log = structlog.get_logger(__name__)


def check_pages(directory: Path, *, contents: str = PINS) -> bool:
    """Check every page of the store, unless it is unchanged since a clean shutdown.

    The file `clean` is then removed, which marks the store as in use until `mark_clean`.

    Returns:
        True if the store is intact, or does not exist yet. False if it could not be checked, for
        example for lack of memory; such a store may still be intact.

    Raises:
        UnusableStoreError: the store is damaged.
        StoreError: the directory cannot be used.
    """
    set_aside_if_empty(directory)
    try:
        with (directory / DATA_FILE).open("rb") as file:
            if not file.read(1):
                return True  # An empty file has no pages to check.
    except FileNotFoundError:
        return True
    except OSError as error:
        raise _unusable_directory_error(directory, error) from error

    unchecked_reason = ""
    if read_private(directory / CLEAN_FILE) != _fingerprint(directory):
        unchecked_reason = _check_in_subprocess(directory, contents)
    if unchecked_reason:
        _log.warning(
            "could not check a store in data_dir for damage: using it unchecked",
            reason=unchecked_reason,
        )

    try:
        (directory / CLEAN_FILE).unlink(missing_ok=True)
    except OSError as error:
        raise _unusable_directory_error(directory, error) from error
    return not unchecked_reason


def set_aside_if_empty(directory: Path) -> None:
    """If the LMDB file of a store that has been opened before is empty, rename it and log that.

    The node goes on, because there is nothing to rescue, and a power cut after the first start can
    cause this.
    """
    with suppress(OSError, StoreError):
        if (directory / OWNER_FILE).exists() and not (directory / DATA_FILE).stat().st_size:
            set_file_aside(directory / DATA_FILE, "it is empty")


def _check_in_subprocess(directory: Path, contents: str) -> str:
    """Run the program `walk`, which reads every page of the store, in a child process.

    Returns:
        An empty string if the store is intact, or else the reason why it could not be checked.

    Raises:
        UnusableStoreError: the store is damaged.
    """
    # If meshlb runs from a zip archive, `walk` is not a file. It is then run with `-m`, which also
    # loads all that its package imports.
    program = [walk.__file__] if Path(walk.__file__).is_file() else ["-m", walk.__name__]
    # `-P` and `-S` keep Python from extending `sys.path`; the child gets this process's instead.
    # If the node keeps a snapshot of its own program, the child runs from that, and inherits its
    # descriptors.
    python_command, inherited_fds = child_python("-P", "-S")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    try:
        process = subprocess.run(
            [*python_command, *program, str(directory)],
            pass_fds=inherited_fds,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            env=environment,
            check=False,
        )
    except (OSError, ValueError) as error:
        return f"cannot start the checking process: {error}"

    if process.returncode < 0:  # A signal has killed the child.
        if -process.returncode not in DAMAGE_SIGNALS:
            return f"the checking process was killed by {_signal_name(-process.returncode)}"
        reason = f"reading it crashes with {_signal_name(-process.returncode)}"
        raise damaged_store_error(directory, reason, contents=contents)
    if process.returncode == walk.EXIT_DAMAGED and process.stdout.strip():
        raise damaged_store_error(directory, _last_line(process.stdout), contents=contents)
    if process.returncode:
        return _last_line(process.stderr) or f"status {process.returncode}"
    return ""


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def _last_line(text: str) -> str:
    return text.strip().rpartition("\n")[2]


def mark_clean(directory: Path) -> None:
    """Mark a store as closed and flushed, so that the next start need not read all of it."""
    try:
        write_private(directory / CLEAN_FILE, _fingerprint(directory), is_durable=False)
    except (OSError, StoreError) as error:
        _log.info(
            "cannot mark a store in data_dir as cleanly closed: the next start will check all of"
            " it",
            reason=str(error),
        )


@contextmanager
def forcing_full_check(directory: Path) -> Iterator[None]:
    """Make a store that is opened in this block check every page, even after a clean shutdown.

    A bad disk block does not change the mtime, so the file `clean` cannot rule out such damage.
    """
    paths = [path for path in directory.iterdir() if path.name != LOCK_FILE]
    last_write_ns = max(path.lstat().st_mtime_ns for path in paths)
    (directory / CLEAN_FILE).unlink(missing_ok=True)
    yield

    # Stored values that have no time are dated by the last write in the directory, so the files
    # that the check has written must not look more recent than that.
    for name in (CLEAN_FILE, RELEASE_FILE):
        with suppress(OSError):
            os.utime(directory / name, ns=(last_write_ns, last_write_ns))


def _fingerprint(directory: Path) -> bytes:
    """Return the size and mtime of the LMDB file, in the form that the file `clean` has."""
    stat = (directory / DATA_FILE).stat()
    return b"%d %d\n" % (stat.st_size, stat.st_mtime_ns)


@dataclass(frozen=True, slots=True)
class Owner:
    """The node to which a store belongs; `cluster` is empty for a node without a cluster."""

    cluster: str
    node: str


def check_owner(directory: Path, owner: Owner, *, contents: str = PINS) -> None:
    """Check that a store belongs to the cluster of `owner`, and save the owner next to it.

    The log warns if only the name of the node has changed: the node may have been renamed, or the
    directory copied.

    Raises:
        UnusableStoreError: the store belongs to another cluster.
        StoreError: the file with the owner cannot be read or written.
    """
    path = directory / OWNER_FILE
    expected_text = f'cluster = "{owner.cluster}"\nnode = "{owner.node}"\n'
    saved_text = read_private(path)
    if saved_text == expected_text.encode():
        return

    if saved_text is not None and file_exists(directory / DATA_FILE):
        try:
            saved = Owner(**tomllib.loads(saved_text.decode()))
        except ValueError, TypeError:
            set_file_aside(path, "it does not name a cluster and a node")
            saved = owner
        if saved.cluster != owner.cluster:
            raise UnusableStoreError(
                f"expected the {contents} of {_describe_cluster(owner.cluster)} in {directory}, "
                f"and found those of {_describe_cluster(saved.cluster)}: give this node a data_dir "
                f"of its own, or move {DATA_FILE} away; if only the name has changed, remove {path}"
            )
        if saved.node != owner.node:
            _log.warning(
                f"using the {contents} of a node with another name; two nodes must not share a "
                "data_dir",
                data_dir=str(directory),
                owner=saved.node,
                node=owner.node,
            )
    write_private(path, expected_text.encode())


def record_release(directory: Path) -> None:
    """Save this program's version next to a store; a full disk must not stop the node for that."""
    text = f"{current_version()}\n".encode()
    with suppress(StoreError):
        if read_private(directory / RELEASE_FILE) != text:
            write_private(directory / RELEASE_FILE, text, is_durable=False)


def _describe_cluster(cluster: str) -> str:
    return f'the cluster "{cluster}"' if cluster else "a node without a cluster"


def set_aside(directory: Path, *other_files: str) -> Path:
    """Rename the files of an unusable store, so that an empty one can be created in its place.

    `other_files` are the names of files that belong to the store in addition to LMDB's.

    Returns:
        The new path of the LMDB data file.

    Raises:
        StoreError: the files cannot be renamed.
    """
    names = [
        name
        for name in (DATA_FILE, LOCK_FILE, OWNER_FILE, CLEAN_FILE, RELEASE_FILE, *other_files)
        if file_exists(directory / name)
    ]
    suffix = unused_suffix(*(directory / name for name in names))
    try:
        for name in names:
            os.replace(directory / name, directory / f"{name}{suffix}")
            # The data file is renamed first, and each rename is flushed, so that no power cut
            # leaves the data in place without its owner or its key.
            fsync_directory(directory)
    except OSError as error:
        raise _unusable_directory_error(directory, error) from error
    return directory / f"{DATA_FILE}{suffix}"


def damaged_store_error(directory: Path, reason: str, *, contents: str = PINS) -> DamagedStoreError:
    """Return the error for a store that cannot be read."""
    return DamagedStoreError(
        f"the store in {directory} is damaged ({reason}); move {DATA_FILE} and {LOCK_FILE} away"
        f" and start again: the {contents} come back from the other nodes"
    )


def _unusable_directory_error(directory: Path, error: OSError) -> StoreError:
    return StoreError(f"data_dir {directory} cannot be used: {error.strerror}")
