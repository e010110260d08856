"""Says where a node without `data_dir` keeps its data: in a state folder of its own.

State folders are below the directory that systemd or XDG provide for a program's state. Several
nodes may share that directory, and many have the same name, because the default is the host's. So a
folder's name also has a digest of the node's configuration file and cluster:

    ~/.local/state/meshlb/lb-1-3fa85c01d2e7

This module only computes paths. `meshlb.store.state_folders` creates and locks the folders.
"""

import hashlib
import os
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

    @classmethod
    def of(cls, settings: Settings, config: Path) -> "Origin":
        """Return the origin of the node that reads `settings` from `config`."""
        # Links are not resolved, because deployment tools point one link to each new version.
        source = os.path.abspath(config)
        if source.startswith(_DESCRIPTOR_PATHS):
            tables = (*settings.listeners, settings.redis_or_pubsub)
            source = " ".join(sorted(str(table.bind) for table in tables if table is not None))
        return cls(settings.node.name, settings.cluster.name if settings.cluster else "", source)

    @property
    def file(self) -> Path | None:
        """The configuration file; None if the node has none, like that of `meshlb proxy`."""
        return Path(self.source) if self.source.startswith("/") else None

    @property
    def folder_name(self) -> str:
        """The name of the node's state folder."""
        digest = hashlib.blake2b(os.fsencode(f"{self.cluster}\n{self.source}"), digest_size=6)
        return f"{self.node}-{digest.hexdigest()}"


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
            return [*found, Path(base, "meshlb")]
    return found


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


def may_create_folder() -> bool:
    """Return whether this process may create a state folder, without trying it."""
    with suppress(IndexError):
        root = roots()[0]
        nearest = next(filter(os.path.exists, (root, *root.parents)))
        return os.path.isdir(nearest) and os.access(nearest, os.W_OK | os.X_OK)
    return False
