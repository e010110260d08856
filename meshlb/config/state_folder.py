"""Says where a node without `data_dir` keeps its data: in a state folder of its own.

State folders are below the directory that systemd or XDG provide for a program's state. Several
nodes may share that directory, and many have the same name, because the default is the host's. So a
folder's name also has a digest of the node's configuration file and cluster:

    ~/.local/state/meshlb/lb-1-3fa85c01d2e7

This module only computes paths. `meshlb.store.state_folders` creates and locks the folders.
"""

import hashlib
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.config.schema import Settings
from meshlb.records import dataclass

SERVICE_ROOT: Final = Path("/var/lib/meshlb")
"""The state directory of meshlb's own systemd unit."""

_SERVICE_RUNTIME_DIRECTORY: Final = "/run/meshlb"
"""The `RUNTIME_DIRECTORY` of that unit. It has no `StateDirectory`, which refuses a link."""

_DESCRIPTOR_PATHS: Final = ("/proc/", "/dev/fd/", "/dev/stdin")
"""The beginnings of paths that mean another file in each process."""

REMEDY: Final = (
    "set `node.data_dir` to a folder that the node may write, or set `node.ephemeral = true` if a"
    " restart may lose the data"
)
"""What to do about a node that has Redis data, but cannot have a state folder."""


@dataclass(frozen=True, slots=True)
class Origin:
    """What tells the state folder of a node from those of other nodes."""

    node: str
    cluster: str
    """The name of the cluster; empty for a node without one."""
    source: str
    """The absolute path of the configuration file. Without a file, the addresses for clients."""
    redis: str
    """The address at which the node stores Redis data, or empty; the folder's name ignores it."""

    @classmethod
    def of(cls, settings: Settings, config: Path) -> Origin:
        """Return the origin of the node that reads `settings` from `config`."""
        source = _absolute_with_links(config)
        if source.startswith(_DESCRIPTOR_PATHS):
            tables = (*settings.listeners, settings.redis)
            source = " ".join(sorted(str(table.bind) for table in tables if table is not None))
        cluster = settings.cluster.name if settings.cluster else ""
        redis = str(settings.redis.bind) if settings.redis and settings.redis.sessions else ""
        return cls(settings.node.name, cluster, source, redis)

    @property
    def file(self) -> Path | None:
        """The configuration file; None if the node has none, like that of `meshlb proxy`."""
        return Path(self.source) if self.source.startswith("/") else None

    @property
    def folder_name(self) -> str:
        """The name of the node's state folder."""
        digest = hashlib.blake2b(os.fsencode(f"{self.cluster}\n{self.source}"), digest_size=6)
        return f"{self.node}-{digest.hexdigest()}"


def _absolute_with_links(path: Path) -> str:
    """Make `path` absolute, but keep links: deployment tools point one link to each new version."""
    # Only the shell's PWD says by which links the working directory was reached.
    working_directory = os.environ.get("PWD", "")
    by_links = os.path.abspath(os.path.join(working_directory, path))
    with suppress(OSError):
        if os.path.samefile(os.path.dirname(by_links), path.parent):
            return by_links
    return os.path.abspath(path)


def uses_state_folder(settings: Settings) -> bool:
    """Return whether the configuration leaves it to the node where its data is kept."""
    return settings.node.data_dir is None and not settings.node.ephemeral


def stores_redis_data(settings: Settings) -> bool:
    """Return whether the node confirms writes of Redis clients."""
    return settings.redis is not None and settings.redis.sessions


def service_root() -> Path | None:
    """Return the state directory of the systemd service to which this process belongs, if any."""
    first = os.environ.get("STATE_DIRECTORY", "").partition(":")[0]
    if os.path.isabs(first):
        return Path(first)
    if os.environ.get("RUNTIME_DIRECTORY") == _SERVICE_RUNTIME_DIRECTORY:
        return SERVICE_ROOT
    return None


def roots() -> list[Path]:
    """Return the directories that may have state folders; a new folder belongs into the first."""
    found = [root] if (root := service_root()) else []
    # The XDG specification says to ignore a relative path.
    for base in os.environ.get("XDG_STATE_HOME", ""), os.path.expanduser("~/.local/state"):
        if os.path.isabs(base):
            found.append(Path(base, "meshlb"))
    return list(dict.fromkeys(found))


def existing_folder(origin: Origin, *other_roots: Path) -> Path | None:
    """Return the state folder of a node, or None if it has none yet."""
    folders = (root / origin.folder_name for root in (*roots(), *other_roots))
    return next(filter(os.path.isdir, folders), None)


def with_state_folder(settings: Settings, config: Path) -> Settings:
    """Return `settings` with the node's state folder as `data_dir`, if it has one.

    This is for commands that read the node's files. They find the folder of a node of their own
    user, and that of meshlb's service.
    """
    if not uses_state_folder(settings):
        return settings
    folder = existing_folder(Origin.of(settings, config), SERVICE_ROOT)
    node = settings.node.model_copy(update={"data_dir": folder})
    return settings.model_copy(update={"node": node})


def is_of_another_user(path: Path) -> bool:
    """Return whether root would write into a user's folder at `path`, as after `sudo -E`.

    That user could not read the files afterwards.
    """
    if os.geteuid() != 0 or path == service_root():
        return False
    status = _nearest_existing(path).stat()
    return status.st_uid != 0 and not status.st_mode & stat.S_IWOTH


def may_create_folder() -> bool:
    """Return whether this process may create a state folder, without trying it."""
    with suppress(IndexError):
        root = roots()[0]
        nearest = _nearest_existing(root)
        is_writable = os.path.isdir(nearest) and os.access(nearest, os.W_OK | os.X_OK)
        return is_writable and not is_of_another_user(root)
    return False


def _nearest_existing(path: Path) -> Path:
    return next(filter(os.path.exists, (path, *path.parents)))
