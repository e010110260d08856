"""Chooses the directory in which a process of a node keeps its data.

The first of these that applies is used:

1. `node.data_dir`;
2. in an upgrade, the state folder of the previous process;
3. with `node.ephemeral`, a temporary directory;
4. the node's state folder, into which an upgrade moves a temporary directory;
5. if that cannot be written, a temporary directory. But a node with Redis data refuses to start.

A node with Redis data also refuses to start empty while another state folder may have that data.
"""

import os
from pathlib import Path
from typing import Final

import structlog

from meshlb.config import Settings
from meshlb.config.state_folder import (
    REMEDY,
    Origin,
    existing_folder,
    roots,
    stores_redis_data,
    uses_state_folder,
)
from meshlb.errors import StoreError
from meshlb.store import state_folders
from meshlb.store.directory import OnUnusable, StoreDirectory
from meshlb.store.state_folders import VALUES_FOLDER, KnownFolder, StateFolder

NO_FOLDER_EVENT: Final = "cannot use a state folder: a restart of this node loses its data"

log = structlog.get_logger()


def open_directory(settings: Settings, config: Path, inherited: Path | None) -> StoreDirectory:
    """Return the directory of this process; `inherited` is that of the previous one in an upgrade.

    Raises:
        StoreError: there is no directory that the node may use; the message says what to do.
    """
    node = settings.node
    origin = Origin.of(settings, config)
    on_unusable = node.on_unusable_store
    if inherited is None:
        on_unusable = on_unusable_at_start(settings, config)
        _refuse_to_start_empty(settings, origin, is_upgrade=False)
        if not uses_state_folder(settings):
            _leave_state_folder(origin, node.data_dir)
    if node.data_dir is not None:
        return StoreDirectory(node.data_dir, on_unusable=on_unusable)

    folder = None if inherited is None else state_folders.inherit_folder(inherited, origin)
    if folder is None and not node.ephemeral:
        folder = _open_state_folder(origin, inherited)
    return StoreDirectory(folder, inherited=inherited, on_unusable=on_unusable)


def _open_state_folder(origin: Origin, inherited: Path | None) -> StateFolder | None:
    """Return the node's state folder; None if it has to do without one, and may."""
    try:
        if inherited is not None:
            folder = state_folders.move_into_folder(inherited, origin)
        else:
            folder = state_folders.open_folder(origin)
    except OSError as error:
        if origin.redis:
            raise _refusal(error) from error
        log.warning(NO_FOLDER_EVENT, reason=_reason(error), remedy=REMEDY)
        return None
    log.info("using a state folder", path=str(folder.path))
    return folder


def _leave_state_folder(origin: Origin, data_dir: Path | None) -> None:
    try:
        state_folders.leave_folder(origin, data_dir)
    except OSError as error:
        # These options are the remedy for a folder that cannot be written, so the node starts.
        log.warning("cannot set the earlier state folder aside; delete it", reason=_reason(error))


def on_unusable_at_start(settings: Settings, config: Path) -> OnUnusable:
    """Return what a node that starts does with an unusable store.

    A state folder without Redis data never stops a node, as its operator has not asked for it.
    """
    chosen = settings.node.on_unusable_store
    if chosen is not None or not uses_state_folder(settings) or stores_redis_data(settings):
        return chosen
    path = existing_folder(Origin.of(settings, config))
    folder = None if path is None else KnownFolder.at(path)
    return None if folder is not None and folder.has_redis_data else "empty"


def _refuse_to_start_empty(settings: Settings, origin: Origin, *, is_upgrade: bool) -> None:
    """Raise StoreError if the node has no Redis data yet, but another folder may have its data."""
    node = settings.node
    if not stores_redis_data(settings) or (node.ephemeral and node.data_dir is None):
        return
    own = node.data_dir or existing_folder(origin)
    if own is None:
        if not roots():
            return  # The node is refused for lack of any folder.
        own = roots()[0] / origin.folder_name
    if os.path.exists(own / VALUES_FOLDER):
        return
    others = [
        folder
        for folder in state_folders.known_folders()
        if folder.has_redis_data
        and not folder.is_replaced
        and folder.may_belong_to(origin)
        # In an upgrade, a folder in use may be that of the previous process.
        and not (is_upgrade and state_folders.is_in_use(folder.path))
    ]
    if others:
        found = " and ".join(
            f"{folder.path} (of {folder.origin.node}, from {folder.origin.source})"
            for folder in others
        )
        raise StoreError(
            f"expected this node's Redis data in {own}, but found Redis data only in {found}. If it"
            " is this node's, stop any node that uses it, and start with `node.data_dir` set to"
            " that folder. If it is not needed, move or delete the folder. If it is another"
            f" node's, create the empty folder {own / VALUES_FOLDER}"
        )


def refuse_upgrade_without_folder(settings: Settings, config: Path) -> None:
    """Raise the StoreError of `open_directory` before the previous process pauses, if possible."""
    origin = Origin.of(settings, config)
    _refuse_to_start_empty(settings, origin, is_upgrade=True)
    if not (uses_state_folder(settings) and stores_redis_data(settings)):
        return
    if existing_folder(origin) is None:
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
