"""Checks whether the files in a data directory can be trusted, and sets them aside if not.

Two files next to the store help with that. `clean` says that nothing has touched the store since a
node closed it; without it, every page is read at the start. `owner` names the cluster and the node
of the store, because the data of one cluster must not reach another.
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
from meshlb.files.kept_program import child_python
from meshlb.records import dataclass
from meshlb.store import walk
from meshlb.store.damaged_files import free_suffix, set_file_aside
from meshlb.store.files import flush_names, read_private, write_private

DATA: Final = "data.mdb"
LOCK: Final = "lock.mdb"
CLEAN: Final = "clean"
OWNER: Final = "owner"
PINS: Final = "pins"
"""The default for what a store holds, as messages call it."""

ENDINGS_BY_DAMAGE: Final = frozenset(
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
"""Signals that a damaged store causes in a process that reads it. Any other signal comes from
outside: from the kernel when memory runs out, a supervisor or an operator."""

_log = structlog.get_logger(__name__)


def check_pages(directory: Path, *, contents: str = PINS) -> bool:
    """Check every page of the store, unless it is unchanged since a clean shutdown.

    After that, the store is marked as in use until `mark_clean`.

    Returns:
        Whether the store is sound. False if it could not be checked for another reason, such as a
            lack of memory; such a store may still be sound.

    Raises:
        UnusableStoreError: the store is damaged.
        StoreError: the directory cannot be used.
    """
    set_aside_if_empty(directory)
    try:
        with (directory / DATA).open("rb") as file:
            if not file.read(1):
                return True
    except FileNotFoundError:
        return True
    except OSError as error:
        raise _unreachable(directory, error) from error
    obstacle = ""
    if read_private(directory / CLEAN) != _fingerprint(directory):
        obstacle = _read_through(directory, contents)
    if obstacle:
        _log.warning(
            "could not check a store in data_dir for damage: using it unchecked", reason=obstacle
        )
    try:
        (directory / CLEAN).unlink(missing_ok=True)
    except OSError as error:
        raise _unreachable(directory, error) from error
    return not obstacle


def set_aside_if_empty(directory: Path) -> None:
    """Log an empty store, and move it away.

    This is no error: there is nothing to rescue, and a power cut after the first start causes it.
    """
    with suppress(OSError, StoreError):
        if (directory / OWNER).exists() and not (directory / DATA).stat().st_size:
            set_file_aside(directory / DATA, "it is empty")


def _read_through(directory: Path, contents: str) -> str:
    """Have `walk` read the store; return why that was not possible, or an empty text.

    Raises:
        UnusableStoreError: the store is damaged.
    """
    # In an archive the module is not a file. It is then found by name, with all that the package
    # imports.
    program = [walk.__file__] if Path(walk.__file__).is_file() else ["-m", walk.__name__]
    python, kept = child_python("-P", "-S")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    try:
        done = subprocess.run(
            [*python, *program, str(directory)],
            pass_fds=kept,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            env=environment,
            check=False,
        )
    except (OSError, ValueError) as error:
        return f"cannot start the checking process: {error}"
    if done.returncode < 0:
        if -done.returncode not in ENDINGS_BY_DAMAGE:
            return f"the checking process was killed by {_signal_name(-done.returncode)}"
        reason = f"reading it crashes with {_signal_name(-done.returncode)}"
        raise damaged(directory, reason, contents=contents)
    if done.returncode == walk.DAMAGED and done.stdout.strip():
        raise damaged(directory, _last_line(done.stdout), contents=contents)
    return _last_line(done.stderr) or f"status {done.returncode}" if done.returncode else ""


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def _last_line(words: str) -> str:
    return words.strip().rpartition("\n")[2]


def mark_clean(directory: Path) -> None:
    """Mark a store as closed and flushed, so that the next start need not read all of it."""
    try:
        write_private(directory / CLEAN, _fingerprint(directory), is_durable=False)
    except (OSError, StoreError) as error:
        _log.info(
            "cannot mark a store in data_dir as cleanly closed: the next start will check all of"
            " it",
            reason=str(error),
        )


@contextmanager
def distrusted(directory: Path) -> Iterator[None]:
    """Have every page read when the store is opened: a bad block does not change the mtime."""
    paths = [path for path in directory.iterdir() if path.name != LOCK]
    written_ns = max(path.lstat().st_mtime_ns for path in paths)
    (directory / CLEAN).unlink(missing_ok=True)
    yield
    with suppress(OSError):  # The time of the last write dates the values of releases up to 0.4.1.
        os.utime(directory / CLEAN, ns=(written_ns, written_ns))


def _fingerprint(directory: Path) -> bytes:
    about = (directory / DATA).stat()
    return b"%d %d\n" % (about.st_size, about.st_mtime_ns)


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
    path = directory / OWNER
    words = f'cluster = "{owner.cluster}"\nnode = "{owner.node}"\n'
    noted = read_private(path)
    if noted == words.encode():
        return
    if noted is not None and (directory / DATA).exists():
        try:
            known = Owner(**tomllib.loads(noted.decode()))
        except (ValueError, TypeError):
            set_file_aside(path, "it does not name a cluster and a node")
            known = owner
        if known.cluster != owner.cluster:
            raise UnusableStoreError(
                f"expected the {contents} of {_named(owner.cluster)} in {directory}, and found "
                f"those of {_named(known.cluster)}: give this node a data_dir of its own, or move "
                f"{DATA} away; if only the name has changed, remove {path}"
            )
        if known.node != owner.node:
            _log.warning(
                f"using the {contents} of a node with another name; two nodes must not share a "
                "data_dir",
                data_dir=str(directory),
                owner=known.node,
                node=owner.node,
            )
    write_private(path, words.encode())


def _named(cluster: str) -> str:
    return f'the cluster "{cluster}"' if cluster else "a node without a cluster"


def set_aside(directory: Path, *others: str) -> Path:
    """Rename the files of an unusable store to make room for an empty one; return the new path.

    `others` are the names of further files that belong to it.

    Raises:
        StoreError: the files cannot be renamed.
    """
    names = [name for name in (DATA, LOCK, OWNER, CLEAN, *others) if (directory / name).exists()]
    suffix = free_suffix(*(directory / name for name in names))
    try:
        for name in names:
            os.replace(directory / name, directory / f"{name}{suffix}")
            flush_names(directory)  # No power cut may leave the tables without their owner or key.
    except OSError as error:
        raise _unreachable(directory, error) from error
    return directory / f"{DATA}{suffix}"


def damaged(directory: Path, reason: str, *, contents: str = PINS) -> DamagedStoreError:
    """Return the error for a store that cannot be read."""
    return DamagedStoreError(
        f"the store in {directory} is damaged ({reason}); move {DATA} and {LOCK} away and start"
        f" again: the {contents} come back from the other nodes"
    )


def _unreachable(directory: Path, error: OSError) -> StoreError:
    return StoreError(f"data_dir {directory} cannot be used: {error.strerror}")
