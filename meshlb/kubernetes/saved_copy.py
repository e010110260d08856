"""The files from which a node gets a collection of objects while the API server is away.

One file, such as `services.json`, has all objects. `services.changes.json` has those that have
changed since, so that one change among thousands writes little. Each file is replaced atomically,
and the changes apply only to the full file whose id they name.
"""

import json
import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import structlog

from meshlb.config.schema.sites import differing, patched
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import Name
from meshlb.store.files import write_private

FORMAT: Final = 1
"""The format of saved copies. A copy in another format is not used."""

CHANGES_MAX: Final = 100
"""The most objects in the file of changes; with more, all are written again."""

CHANGES_SHARE_MAX: Final = 0.1
"""The limit on changed objects as a share of all, as a small collection is rewritten quickly."""

_log = structlog.get_logger(__name__)


class SavedCopy:
    """The saved objects of one collection. Its methods block.

    Attributes:
        has_changes: whether the latest save has left changes in the second file.
    """

    def __init__(self, path: Path, api_url: str, *, is_secret: bool) -> None:
        """Use the file `path`; if `is_secret`, no replaced or removed object stays on the disk."""
        self._path = path
        self._changes_path = path.with_suffix(".changes.json")
        self._api_url = api_url
        self._is_secret = is_secret
        self.has_changes = False
        self._id = ""
        self._stamp: tuple[int, int] | None = None
        self._whole: Mapping[Name, Object] = {}
        self._encoded: dict[Name, bytes] = {}
        """The JSON of each object in `_whole`."""

    def load(self) -> tuple[dict[Name, Object], float] | None:
        """Return the objects, and when they were current; None if there is no usable copy."""
        # Read the changes first, so that a concurrent save cannot make the result older.
        changes = self._read(self._changes_path)
        whole = self._read(self._path)
        if whole is None:
            return None
        whole_id, objects, heard_at = whole
        if changes is not None and whole_id and changes[0] == whole_id:
            return patched(objects, changes[1]), changes[2]
        return objects, heard_at

    def save(self, objects: Mapping[Name, Object], heard_at: float, *, as_whole: bool) -> None:
        """Save `objects`, which must not be modified afterwards; `as_whole` puts all in one file.

        Raises:
            OSError, StoreError: a file cannot be written; the earlier copy stays.
        """
        changes = differing(self._whole, objects)
        if as_whole or not self._can_add(changes):
            self._save_whole(objects, heard_at, changes)
        else:
            encoded = [_encode(name, obj) for name, obj in changes.items()]
            write_private(self._changes_path, self._content(self._id, heard_at, encoded))
            self.has_changes = True

    def _can_add(self, changes: Mapping[Name, Object | None]) -> bool:
        if len(changes) > min(CHANGES_MAX, CHANGES_SHARE_MAX * len(self._whole)):
            return False
        if self._is_secret and not self._whole.keys().isdisjoint(changes):
            return False
        # The other process of an upgrade may have replaced the file.
        return self._stamp is not None and self._stamp == _stamp_of(self._path)

    def _save_whole(
        self, objects: Mapping[Name, Object], heard_at: float, changes: Mapping[Name, Object | None]
    ) -> None:
        changed = {n: None if obj is None else _encode(n, obj) for n, obj in changes.items()}
        encoded = patched(self._encoded, changed)
        new_id = secrets.token_hex(8)
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(self._path, self._content(new_id, heard_at, encoded.values()))
        self._id, self._stamp = new_id, _stamp_of(self._path)
        self._whole = objects
        self._encoded = encoded
        self.has_changes = False
        self._changes_path.unlink(missing_ok=True)

    def _content(self, whole_id: str, heard_at: float, encoded: Iterable[bytes]) -> bytes:
        head = {"format": FORMAT, "api": self._api_url, "id": whole_id, "heard_at": heard_at}
        return b'%b, "objects": [%b]}' % (json.dumps(head)[:-1].encode(), b", ".join(encoded))

    def _read(self, path: Path) -> tuple[str, dict[Name, Object], float] | None:
        """Return the id, the objects and the time in a file; releases up to 0.2.0 wrote no id."""
        try:
            saved = json.loads(path.read_bytes())
            if (saved["format"], saved["api"]) == (FORMAT, self._api_url):
                objects = {Name(space, name): obj for space, name, obj in saved["objects"]}
                return saved.get("id", ""), objects, float(saved["heard_at"])
        except OSError:
            pass
        except (ValueError, LookupError, TypeError):
            # It is not moved aside, where a Secret would outlast its removal.
            _log.warning("ignoring a damaged copy of Kubernetes objects", path=str(path))
        return None


def _encode(name: Name, obj: Object | None) -> bytes:
    return json.dumps((*name, obj)).encode()


def _stamp_of(path: Path) -> tuple[int, int] | None:
    """Return (inode, mtime), to detect that a file was replaced; None if it is missing."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return found.st_ino, found.st_mtime_ns
