"""Creates, locks and removes the state folders of nodes without `data_dir`.

`meshlb.config.state_folder` says where they are. In addition to a node's data, a folder has:

* `in-use`, on which the node holds a shared lock. In an upgrade both its processes hold that lock.
* `origin`, which names the node, its cluster, its configuration file and its Redis address.

A node only ever uses the folder whose name it computes. `origin` lets a node that has changed, and
would start without its Redis data, recognise the folders that may have that data.
"""

import errno
import fcntl
import json
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from meshlb.config.state_folder import (
    SERVICE_ROOT,
    Origin,
    existing_folder,
    is_of_another_user,
    roots,
)
from meshlb.errors import StoreError
from meshlb.files.atomic_writes import fsync_directory
from meshlb.records import dataclass
from meshlb.store.files import write_private

IN_USE_FILE: Final = "in-use"
ORIGIN_FILE: Final = "origin"
VALUES_FOLDER: Final = "values"

REPLACED_INFIX: Final = ".replaced-"
"""A part of the name of a folder that was set aside, because its node has newer data."""

COPY_SUFFIX: Final = ".incoming"
"""The end of the name of a folder while an upgrade copies the stores into it."""

FREE_BYTES_MIN: Final = 16 << 20
"""The free space below which no folder is created, as a node could not create its stores in it."""

UNUSED_S_MAX: Final = 90 * 86_400.0
"""How long an abandoned folder without values stays; its pins expire long before that."""

LOCK_POLL_S: Final = 0.05

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class KnownFolder:
    """A state folder, and the origin that it records."""

    path: Path
    origin: Origin

    @classmethod
    def at(cls, path: Path) -> KnownFolder | None:
        """Return the state folder at `path`; None if there is none that this process may read."""
        if (origin := _read_origin(path)) is None:
            return None
        folder = cls(path, origin)
        # This rules out links, unfinished copies, and folders that an operator has renamed.
        return folder if path.name == origin.folder_name or folder.is_replaced else None

    @property
    def has_values(self) -> bool:
        """Whether it has a store of values, as each node with a cluster or with Redis data does."""
        return os.path.exists(self.path / VALUES_FOLDER)

    @property
    def has_redis_data(self) -> bool:
        """Whether its node has ever confirmed writes of Redis clients, or was set up to."""
        return bool(self.origin.redis) and self.has_values

    @property
    def is_replaced(self) -> bool:
        """Whether it has been set aside."""
        return self.path.name.startswith(self.origin.folder_name + REPLACED_INFIX)

    @property
    def has_lost_its_file(self) -> bool:
        """Whether its configuration file is gone."""
        try:
            if self.origin.file is not None:
                os.lstat(self.origin.file)
        except OSError as error:
            return error.errno == errno.ENOENT
        return False

    @property
    def is_abandoned(self) -> bool:
        """Whether no configuration file leads to it."""
        return self.is_replaced or self.origin.file is None or self.has_lost_its_file

    def may_belong_to(self, origin: Origin) -> bool:
        """Return whether it may be the folder that the node `origin` had before some change."""
        # This holds for a folder in use too: a container may start before its predecessor stops.
        if os.path.realpath(self.origin.source) == os.path.realpath(origin.source):
            return True
        # Tests start equal nodes again and again, each from a new temporary folder.
        if _temporary_folders_of(self.origin) != _temporary_folders_of(origin):
            return False
        # One sign alone is common among the unrelated nodes of a machine.
        signs = (
            self.origin.node == origin.node,
            self.origin.redis == origin.redis,
            self.has_lost_its_file,
        )
        return sum(signs) >= 2 and not is_in_use(self.path)


def _temporary_folders_of(origin: Origin) -> set[Path]:
    """Return the subfolders of temporary directories that contain the configuration file."""
    directories = {"/tmp", "/var/tmp", "/dev/shm", os.environ.get("TMPDIR", "/tmp")}
    temporary = {Path(directory) for directory in directories}
    parents = () if origin.file is None else origin.file.parents
    return {folder for folder in parents if folder.parent in temporary}


class StateFolder:
    """A state folder that this process has locked."""

    def __init__(self, path: Path, origin: Origin) -> None:
        """Lock the folder, and record its origin; raise OSError if it cannot be written."""
        self.path = path
        self._lock_fd = os.open(path / IN_USE_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_SH)
        except OSError:
            self.close()
            raise
        with suppress(StoreError):  # A node also starts on a full disk.
            _write_origin(path, origin)

    def link(self) -> Path:
        """Create a link to the folder, next to it; may raise OSError."""
        link = self.path.with_name(f"{self.path.name}.link-{secrets.token_hex(4)}")
        link.symlink_to(self.path.name)
        return link

    def close(self) -> None:
        """Release the lock; closing twice does no harm."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1


def is_in_use(folder: Path) -> bool:
    """Return whether a running node has locked `folder`."""
    with suppress(OSError), (folder / IN_USE_FILE).open("r+b") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def wait_until_idle(folder: Path, timeout_s: float) -> None:
    """Block until no running node has locked `folder`, or `timeout_s` has passed."""
    deadline = time.monotonic() + timeout_s
    while is_in_use(folder) and time.monotonic() < deadline:
        time.sleep(LOCK_POLL_S)


def is_available(folder: Path) -> bool:
    """Return whether this process may write to `folder`, and no running node uses it."""
    try:
        _refuse_unless_available(folder)
    except OSError:
        return False
    return True


def known_folders() -> Iterator[KnownFolder]:
    """Yield the state folders of this user and of meshlb's service, as far as they can be read."""
    for root in dict.fromkeys((*roots(), SERVICE_ROOT)):
        yield from _folders_in(root)


def _folders_in(root: Path) -> Iterator[KnownFolder]:
    names: list[str] = []
    with suppress(OSError):
        names = sorted(os.listdir(root))
    return filter(None, (KnownFolder.at(root / name) for name in names))


def prepare_root() -> Path:
    """Create the directory for new state folders; raise OSError unless it can take another."""
    if not (candidates := roots()):
        raise OSError(errno.ENOENT, "the user has no home directory", "~")
    root = candidates[0]
    _refuse_if_of_another_user(root)
    for folder in (*reversed(root.parents), root):
        if not folder.is_dir():
            folder.mkdir(mode=0o700, exist_ok=True)
            fsync_directory(folder.parent)
    _refuse_unless_writable(root)
    if shutil.disk_usage(root).free < FREE_BYTES_MIN:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(root))
    return root


def open_folder(origin: Origin) -> StateFolder:
    """Return the folder of a node that starts, and create it if the node has none.

    Raises:
        OSError: the folder cannot be written, or another node uses it.
    """
    if (path := existing_folder(origin)) is not None:
        _refuse_unless_available(path)
        _remove_links_to(path)
        return StateFolder(path, origin)

    path = prepare_root() / origin.folder_name
    _remove_abandoned(path.parent)
    _remove_unfinished_copy(path)
    path.mkdir(mode=0o700)
    fsync_directory(path.parent)
    return StateFolder(path, origin)


def inherit_folder(inherited: Path, origin: Origin) -> StateFolder | None:
    """Return the state folder of the previous process; None if `inherited` is a temporary one.

    Raises:
        StoreError: the folder cannot be written.
    """
    path = inherited.resolve()
    if path.name != origin.folder_name and not os.path.exists(path / IN_USE_FILE):
        return None
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)  # Somebody may have deleted it.
        return StateFolder(path, origin)
    except OSError as error:
        raise StoreError(f"data_dir {path} cannot be used: {error.strerror}") from error


def leave_folder(origin: Origin, data_dir: Path | None) -> None:
    """Note that a node starts with `data_dir`, or with a temporary directory if that is None.

    Its state folder is set aside if it has Redis data. Otherwise a later start in that folder would
    bring back the keys that clients delete from now on.

    Raises:
        OSError: a folder cannot be changed.
    """
    used = None if data_dir is None else Path(os.path.realpath(data_dir))
    if used is not None and KnownFolder.at(used) is not None and not is_in_use(used):
        # The operator has chosen a state folder. No other node may now be sent to it, or delete it.
        (used / ORIGIN_FILE).unlink()
    path = existing_folder(origin)
    if path is None or (used is not None and used.is_relative_to(path.resolve())):
        return
    if (folder := KnownFolder.at(path)) is not None and folder.has_redis_data:
        _refuse_unless_available(path)
        replaced = path.rename(_path_for_replaced(path))
        fsync_directory(path.parent)
        _log.warning("an earlier state folder was set aside", kept=str(replaced))


def _path_for_replaced(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}{REPLACED_INFIX}{secrets.token_hex(4)}")


def _refuse_if_of_another_user(folder: Path) -> None:
    if is_of_another_user(folder):
        raise OSError(errno.EPERM, "it belongs to another user than root", str(folder))


def _refuse_unless_writable(folder: Path) -> None:
    if not os.access(folder, os.W_OK | os.X_OK):
        code = errno.EROFS if os.statvfs(folder).f_flag & os.ST_RDONLY else errno.EACCES
        raise OSError(code, os.strerror(code), str(folder))


def _refuse_unless_available(folder: Path) -> None:
    _refuse_if_of_another_user(folder)
    _refuse_unless_writable(folder)
    if is_in_use(folder):
        raise OSError(errno.EBUSY, "in use by another node", str(folder))


def _remove_links_to(folder: Path) -> None:
    """Remove the links to an idle `folder` that upgrades have made for processes that are gone."""
    with suppress(OSError):
        of_downgrades = folder.parent.glob(f"{folder.name}.link-*")
        for link in (*of_downgrades, *Path(tempfile.gettempdir()).glob("meshlb-????????")):
            with suppress(OSError):
                if link.parent / link.readlink() == folder:
                    link.unlink()


def _last_used_at(folder: KnownFolder) -> float:
    """Return when a file of the folder was last written; now, if that cannot be found out."""
    try:
        return max(path.lstat().st_mtime for path in folder.path.iterdir())
    except OSError, ValueError:
        return time.time()


def _remove_abandoned(root: Path) -> None:
    """Remove the abandoned folders whose content has expired. Values never expire that way."""
    for folder in _folders_in(root):
        if folder.has_values or not folder.is_abandoned or is_in_use(folder.path):
            continue
        if time.time() - _last_used_at(folder) > UNUSED_S_MAX:
            shutil.rmtree(folder.path, ignore_errors=True)


def move_into_folder(temporary: Path, origin: Origin) -> StateFolder:
    """Move the closed stores of the previous process into the node's state folder.

    `temporary` becomes a link to that folder. So if the upgrade fails later, the previous process
    resumes with all that this one has confirmed.

    Raises:
        OSError: the stores were not moved, and `temporary` is unchanged.
    """
    earlier = existing_folder(origin)
    if earlier is not None:
        _refuse_unless_available(earlier)
    path = earlier or prepare_root() / origin.folder_name
    copy = path.with_name(f"{path.name}{COPY_SUFFIX}")
    link = temporary.with_name(f"{temporary.name}.link")
    moved = temporary.with_name(f"{temporary.name}.moved")
    renames = [(copy, path), (temporary, moved), (link, temporary)]
    if earlier is not None:
        # It is older than the data of the running node, but may have keys that this node lacks.
        replaced = _path_for_replaced(path)
        renames.insert(0, (earlier, replaced))

    _remove_unfinished_copy(path)
    link.unlink(missing_ok=True)
    folder = None
    try:
        _copy_durably(temporary, copy)
        _write_origin(copy, origin)  # Unlike `StateFolder`, this reports a full disk.
        folder = StateFolder(copy, origin)
        link.symlink_to(path)
        _rename_all(renames)
    except (OSError, StoreError) as error:
        if folder is not None:
            folder.close()
        shutil.rmtree(copy, ignore_errors=True)
        link.unlink(missing_ok=True)
        cause = error.__cause__ if isinstance(error, StoreError) else error
        assert isinstance(cause, OSError)
        raise OSError(cause.errno, cause.strerror, str(path)) from error
    folder.path = path
    with suppress(OSError):  # The move cannot be undone any more.
        fsync_directory(path.parent)
    shutil.rmtree(moved, ignore_errors=True)
    if earlier is not None:
        _log.warning("an earlier state folder was set aside", kept=str(replaced))
    return folder


def _remove_unfinished_copy(folder: Path) -> None:
    """Remove what an upgrade has left that was killed while it copied the stores."""
    shutil.rmtree(folder.with_name(f"{folder.name}{COPY_SUFFIX}"), ignore_errors=True)


def _copy_durably(source: Path, target: Path) -> None:
    """Copy a directory, and flush the copy. Within one file system, files are only linked."""
    target.mkdir(mode=0o700)
    for path in source.iterdir():
        if path.is_symlink():
            continue  # The link to LMDB's reader table is made again when a store is opened.
        if path.is_dir():
            _copy_durably(path, target / path.name)
            continue
        try:
            os.link(path, target / path.name)
        except OSError:
            shutil.copy2(path, target / path.name)  # The file `clean` relies on the mtime.
        with (target / path.name).open("rb") as file:
            os.fsync(file.fileno())
    fsync_directory(target)


def _rename_all(renames: list[tuple[Path, Path]]) -> None:
    """Rename each (old, new); if one fails, undo the others, and raise its OSError."""
    for count, (old, new) in enumerate(renames):
        try:
            old.rename(new)
        except OSError:
            for done_old, done_new in reversed(renames[:count]):
                done_new.rename(done_old)
            raise


def _read_origin(folder: Path) -> Origin | None:
    try:
        return Origin(*map(str, json.loads((folder / ORIGIN_FILE).read_bytes())))
    except OSError, ValueError, TypeError:
        return None


def _write_origin(folder: Path, origin: Origin) -> None:
    earlier = _read_origin(folder) or origin
    # Redis data stays in the folder when `[redis]` is taken out of the file.
    redis = origin.redis or earlier.redis
    # An upgrade keeps the folder even if the new process computes another name.
    named = origin if folder.name == origin.folder_name else earlier
    record = [named.node, named.cluster, named.source, redis]
    write_private(folder / ORIGIN_FILE, f"{json.dumps(record)}\n".encode())
