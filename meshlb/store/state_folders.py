"""Creates, locks and removes the state folders of nodes without `data_dir`.

`meshlb.config.state_folder` says where they are. In addition to a node's data, a folder has:

* `in-use`, on which the node holds a shared lock. In an upgrade both its processes hold that lock.
* `origin`, which names the node, its cluster and its configuration file. It lets a node find its
  folder after the node was renamed, or its file was moved.
"""

import errno
import fcntl
import json
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from meshlb.config.state_folder import Origin, existing_folder, roots, service_root
from meshlb.errors import StoreError
from meshlb.records import dataclass
from meshlb.store.files import fsync_directory, write_private

IN_USE_FILE: Final = "in-use"
ORIGIN_FILE: Final = "origin"

REPLACED_INFIX: Final = ".replaced-"
"""A part of the name of a folder that an upgrade has replaced with the running node's data."""

COPY_SUFFIX: Final = ".incoming"
"""The end of the name of a folder while an upgrade copies the stores into it."""

FREE_BYTES_MIN: Final = 16 << 20
"""The free space below which no folder is created, as a node could not create its stores in it."""

UNUSED_S_MAX: Final = 90 * 86_400.0
"""How long an abandoned folder without values stays; its pins expire long before that."""

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class IdleFolder:
    """A state folder that no running node uses."""

    path: Path
    origin: Origin
    file_id: str
    """The `_file_id` of its configuration file, when its node last started or stopped."""

    @property
    def has_values(self) -> bool:
        """Whether it has a store of values, which may be the only copy of Redis data."""
        return os.path.exists(self.path / "values")

    @property
    def is_replaced(self) -> bool:
        """Whether an upgrade has set it aside."""
        return self.path.name.startswith(self.origin.folder_name + REPLACED_INFIX)

    @property
    def is_abandoned(self) -> bool:
        """Whether no configuration file leads to it."""
        if self.is_replaced or self.origin.file is None:
            return True
        try:
            os.lstat(self.origin.file)
        except OSError as error:
            return error.errno == errno.ENOENT
        return False

    def is_from(self, origin: Origin) -> bool:
        """Return whether it belongs to `origin`, which has been renamed or has moved its file."""
        if self.is_replaced or self.origin.cluster != origin.cluster:
            return False
        is_moved_file = bool(self.file_id) and self.file_id == _file_id(origin)
        return self.origin.source == origin.source or (
            is_moved_file and self.origin.node == origin.node
        )


class StateFolder:
    """A state folder that this process has locked."""

    def __init__(self, path: Path, origin: Origin) -> None:
        """Lock the folder, and record its origin; raise OSError if it cannot be written."""
        self.path = path
        self._origin = origin
        self._lock_fd = os.open(path / IN_USE_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_SH)
        except OSError:
            self.close()
            raise
        self.record_origin()

    def record_origin(self) -> None:
        """Save the origin, with the present identity of the configuration file."""
        # If the file was moved before an upgrade, the earlier record leads the next start here.
        if self.path.name == self._origin.folder_name:
            with suppress(StoreError):  # A node also starts on a full disk.
                _write_origin(self.path, self._origin)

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


def is_available(folder: Path) -> bool:
    """Return whether this process may write to `folder`, and no running node uses it."""
    return os.access(folder, os.W_OK | os.X_OK) and not is_in_use(folder)


def idle_folders(*other_roots: Path) -> Iterator[IdleFolder]:
    """Yield the state folders that no running node uses, as far as this process may read them."""
    for root in dict.fromkeys((*roots(), *other_roots)):
        names: list[str] = []
        with suppress(OSError):
            names = sorted(os.listdir(root))
        for name in names:
            try:
                record = json.loads(Path(root, name, ORIGIN_FILE).read_bytes())
                node, cluster, source, file_id = map(str, record)
            except (OSError, ValueError, TypeError):
                continue  # It is not a state folder.
            folder = IdleFolder(root / name, Origin(node, cluster, source), file_id)
            # This rules out links, unfinished copies, and folders that an operator has renamed.
            has_own_name = name == folder.origin.folder_name or folder.is_replaced
            if has_own_name and not is_in_use(folder.path):
                yield folder


def prepare_root() -> Path:
    """Create the directory for new state folders; raise OSError unless it can take another."""
    if not (candidates := roots()):
        raise OSError(errno.ENOENT, "the user has no home directory", "~")
    root = candidates[0]
    for folder in (*reversed(root.parents), root):
        if not folder.is_dir():
            folder.mkdir(mode=0o700, exist_ok=True)
            fsync_directory(folder.parent)
    _refuse_unless_writable(root)
    if shutil.disk_usage(root).free < FREE_BYTES_MIN:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(root))
    return root


def open_folder(origin: Origin, *, has_redis_data: bool) -> StateFolder:
    """Return the folder of a node that starts, and create it if the node has none.

    Raises:
        OSError: the folder cannot be written, or another node uses it.
        StoreError: the node has Redis data, and another folder may be its own.
    """
    if (path := existing_folder(origin)) is not None:
        _refuse_unless_available(path)
        return StateFolder(path, origin)

    idle = list(idle_folders())
    own = [folder for folder in idle if folder.is_from(origin)]
    if len(own) == 1:
        path = own[0].path.rename(own[0].path.with_name(origin.folder_name))
        fsync_directory(path.parent)
        _log.info("state folder renamed", previous=str(own[0].path), path=str(path))
        return StateFolder(path, origin)

    path = prepare_root() / origin.folder_name
    if has_redis_data:
        _look_for_earlier_values(origin, path, idle)
    _remove_abandoned(idle)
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


def _refuse_unless_writable(folder: Path) -> None:
    if not os.access(folder, os.W_OK | os.X_OK):
        code = errno.EROFS if os.statvfs(folder).f_flag & os.ST_RDONLY else errno.EACCES
        raise OSError(code, os.strerror(code), str(folder))


def _refuse_unless_available(folder: Path) -> None:
    _refuse_unless_writable(folder)
    if is_in_use(folder):
        raise OSError(errno.EBUSY, "in use by another node", str(folder))


def _look_for_earlier_values(origin: Origin, new_path: Path, idle: list[IdleFolder]) -> None:
    """Keep a node from starting empty without notice, if its Redis data may be in `idle`."""
    with_values = [folder for folder in idle if folder.has_values and not folder.is_replaced]
    namesakes = [folder for folder in with_values if folder.origin.node == origin.node]
    for folder in with_values:
        # A user has many unrelated nodes of one name, but a service usually has one node.
        is_of_service = folder in namesakes and folder.path.parent == service_root()
        if is_of_service or folder.origin.source == origin.source or folder.is_from(origin):
            raise StoreError(
                f"expected this node's Redis data in {new_path}, but found only {folder.path}, from"
                f" a start with another name, cluster or file ({folder.origin.source}): to use that"
                f" data, rename that folder to {new_path}; to start empty, create {new_path}"
            )
    if namesakes:
        _log.warning(
            "starting with an empty state folder; another one has data of a node of this name",
            path=str(new_path),
            other=str(max(namesakes, key=_last_used_at).path),
        )


def _last_used_at(folder: IdleFolder) -> float:
    """Return when a file of the folder was last written; now, if that cannot be found out."""
    try:
        return max(path.lstat().st_mtime for path in folder.path.iterdir())
    except (OSError, ValueError):
        return time.time()


def _remove_abandoned(idle: list[IdleFolder]) -> None:
    """Remove the abandoned folders whose content has expired. Values never expire that way."""
    for folder in idle:
        if folder.has_values or not folder.is_abandoned:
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
        replaced = path.with_name(f"{path.name}{REPLACED_INFIX}{secrets.token_hex(4)}")
        renames.insert(0, (earlier, replaced))

    _remove_unfinished_copy(path)
    link.unlink(missing_ok=True)
    folder = None
    try:
        _copy_durably(temporary, copy)
        _write_origin(copy, origin)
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


def _write_origin(folder: Path, origin: Origin) -> None:
    record = [origin.node, origin.cluster, origin.source, _file_id(origin)]
    write_private(folder / ORIGIN_FILE, f"{json.dumps(record)}\n".encode())


def _file_id(origin: Origin) -> str:
    """Return what a configuration file keeps when it is moved; empty if there is no file.

    The inode alone would not do, because a new file often gets that of a deleted one.
    """
    with suppress(OSError):
        if origin.file is not None:
            stat = origin.file.stat()
            return f"{stat.st_ino}:{stat.st_mtime_ns}"
    return ""
