"""Chooses the directory in which a process of a node keeps its data.

The first of these that applies is used:

1. `node.data_dir`;
2. in an upgrade, the state folder of the previous process;
3. with `node.ephemeral`, a temporary directory;
4. the node's state folder, into which an upgrade moves a temporary directory;
5. if that cannot be written, a temporary directory. But a node with Redis data refuses to start.
"""

from pathlib import Path

import structlog

from meshlb.config import Settings
from meshlb.config.state_folder import (
    REMEDY,
    Origin,
    existing_folder,
    stores_redis_data,
    uses_state_folder,
)
from meshlb.errors import StoreError
from meshlb.store import state_folders
from meshlb.store.directory import StoreDirectory

log = structlog.get_logger()


def open_directory(settings: Settings, config: Path, inherited: Path | None) -> StoreDirectory:
    """Return the directory of this process; `inherited` is that of the previous one in an upgrade.

    Raises:
        StoreError: there is no directory that the node may use; the message says what to do.
    """
    if settings.node.data_dir is not None:
        return StoreDirectory(settings.node.data_dir)

    origin = Origin.of(settings, config)
    if inherited is not None and (kept := state_folders.inherit_folder(inherited, origin)):
        return StoreDirectory(kept, inherited=inherited)
    if settings.node.ephemeral:
        return StoreDirectory(None, inherited=inherited)

    has_redis_data = stores_redis_data(settings)
    try:
        if inherited is not None:
            folder = state_folders.move_into_folder(inherited, origin)
        else:
            folder = state_folders.open_folder(origin, has_redis_data=has_redis_data)
    except OSError as error:
        if has_redis_data:
            raise _refusal(error) from error
        log.warning(
            "cannot use a state folder: a restart of this node loses its data",
            reason=_reason(error),
            remedy=REMEDY,
        )
        return StoreDirectory(None, inherited=inherited)
    log.info("using a state folder", path=str(folder.path))
    return StoreDirectory(folder, inherited=inherited)


def refuse_upgrade_without_folder(settings: Settings, config: Path) -> None:
    """Raise the StoreError of `open_directory` before the previous process pauses, if possible."""
    if not (uses_state_folder(settings) and stores_redis_data(settings)):
        return
    if existing_folder(Origin.of(settings, config)) is None:
        try:
            state_folders.prepare_root()
        except OSError as error:
            raise _refusal(error) from error


def directory_of_last_run(settings: Settings, config: Path) -> Path | None:
    """Return the directory with the stores of a node that starts; None if it has none yet."""
    if not uses_state_folder(settings):
        return settings.node.data_dir
    folder = existing_folder(Origin.of(settings, config))
    return folder if folder is not None and state_folders.is_available(folder) else None


def _refusal(error: OSError) -> StoreError:
    return StoreError(
        f"[redis] needs a folder that survives a restart, but {_reason(error)}: correct that,"
        f" {REMEDY}"
    )


def _reason(error: OSError) -> str:
    return f"{error.filename or 'the state folder'} cannot be used ({error.strerror})"
