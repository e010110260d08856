"""Remembers which secrets an operator has removed, even if the keyring's file is lost.

A node without its keyring starts from the configuration, which may still list such a secret. So
each removal is also recorded as an empty marker file, which has no content that could be damaged.
Its name is `<key id in hex>-<time of the removal in ms>`.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from meshlb.errors import StoreError
from meshlb.model import KEY_ID_BYTES, KeyId, NodeName
from meshlb.wire.messages import KeyOverride

_MARKER_NAME: Final = re.compile(rf"([0-9a-f]{{{2 * KEY_ID_BYTES}}})-([0-9]{{1,20}})")


def read_removal_markers(folder: Path, *, by: NodeName) -> tuple[KeyOverride, ...]:
    """Return the removals that the marker files record, as if the node `by` had made them.

    Raises:
        StoreError: the folder cannot be read.
    """
    try:
        matches = [_MARKER_NAME.fullmatch(path.name) for path in folder.iterdir()]
    except FileNotFoundError:
        return ()
    except OSError as error:
        raise StoreError(f"{folder}: {error.strerror}") from error
    return tuple(
        KeyOverride(KeyId(bytes.fromhex(match[1])), int(match[2]), by) for match in matches if match
    )


def write_removal_markers(
    folder: Path, removed: Iterable[KeyOverride], installed: Iterable[KeyId]
) -> bool:
    """Create a marker file for each of the `removed` secrets.

    An existing marker stays until its secret is `installed` again, or a marker for another removal
    of the same secret replaces it.

    Returns:
        Whether any file was created or deleted; the caller then has to fsync the folder.

    Raises:
        OSError: the folder cannot be written.
    """
    wanted = {f"{removal.key_id.hex()}-{removal.stamp_ms}" for removal in removed}
    folder.mkdir(mode=0o700, exist_ok=True)
    present = {path.name for path in folder.iterdir() if _MARKER_NAME.fullmatch(path.name)}

    # Keep the old markers of all secrets that the arguments do not mention.
    mentioned = {name.split("-")[0] for name in wanted} | {key_id.hex() for key_id in installed}
    wanted |= {name for name in present if name.split("-")[0] not in mentioned}

    for name in wanted - present:
        (folder / name).touch(mode=0o600)
    for name in present - wanted:
        (folder / name).unlink()
    return wanted != present
