"""Saves a collection of Kubernetes objects on disk, for starting without the API server.

The base file, such as `services.json`, has all objects. `services.changes.json` has those that have
changed since, so that one change among thousands writes little. Each file is replaced atomically,
and the changes apply only to the base file whose id they name.
"""

import json
import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import structlog

from meshlb.config.schema.sites import apply_diff, diff_by_identity
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import Name
from meshlb.store.files import write_private

FORMAT: Final = 1
"""The format of saved copies. A copy in another format is not used."""

CHANGES_MAX: Final = 100
"""The most objects in the file of changes; with more, the base file is written again."""

CHANGES_SHARE_MAX: Final = 0.1
"""The same limit as a fraction of all objects, since a small collection is rewritten quickly."""

_log = structlog.get_logger(__name__)


class SavedCopy:
    """The saved objects of one collection. Its methods block.

    Attributes:
        has_changes_file: whether the latest save has left a file of changes next to the base file.
    """

    def __init__(self, path: Path, api_url: str, *, is_secret: bool) -> None:
        """Use `path` as the base file.

        Args:
            api_url: the API server's URL; a copy from another server is ignored.
            is_secret: if true, no replaced or removed object stays on the disk.
        """
        self._path = path
        self._changes_path = path.with_suffix(".changes.json")
        self._api_url = api_url
        self._is_secret = is_secret
        self.has_changes_file = False
        self._base_id = ""
        """A random id of the base file, which the file of changes repeats."""
        self._base_signature: tuple[int, int] | None = None
        """The inode and mtime of the base file when it was written; None before the first save."""
        self._base_objects: Mapping[Name, Object] = {}
        self._encoded: dict[Name, bytes] = {}
        """The JSON of each object in `_base_objects`."""

    def load(self) -> tuple[dict[Name, Object], float] | None:
        """Return (the objects, when they were last current); None if there is no usable copy."""
        # Read the changes first, so that a concurrent save cannot make the result older.
        changes = self._read(self._changes_path)
        base = self._read(self._path)
        if base is None:
            return None
        base_id, objects, synced_at = base
        # `changes` is (the id of its base file, the changed objects, when they were current).
        if changes is not None and base_id and changes[0] == base_id:
            return apply_diff(objects, changes[1]), changes[2]
        return objects, synced_at

    def save(
        self, objects: Mapping[Name, Object], synced_at: float, *, as_single_file: bool
    ) -> None:
        """Save `objects`, which must not be modified afterwards.

        Args:
            synced_at: when the objects were last known to be current, by the wall clock.
            as_single_file: rewrite the base file, even if a file of changes would do.

        Raises:
            OSError, StoreError: a file cannot be written; the earlier copy stays.
        """
        # This has each added or replaced object, and None for each removed one.
        changes = diff_by_identity(self._base_objects, objects)
        if as_single_file or not self._can_save_as_changes(changes):
            self._save_base(objects, synced_at, changes)
        else:
            encoded = [_encode(name, obj) for name, obj in changes.items()]
            write_private(self._changes_path, self._encode_file(self._base_id, synced_at, encoded))
            self.has_changes_file = True

    def _can_save_as_changes(self, changes: Mapping[Name, Object | None]) -> bool:
        """Return whether it is enough to write the file of changes, and keep the base file."""
        if len(changes) > min(CHANGES_MAX, CHANGES_SHARE_MAX * len(self._base_objects)):
            return False
        if self._is_secret and not self._base_objects.keys().isdisjoint(changes):
            return False  # The old version of a Secret would stay in the base file.
        # During a hot upgrade, the other process may have replaced the base file.
        return self._base_signature is not None and self._base_signature == _file_signature(
            self._path
        )

    def _save_base(
        self,
        objects: Mapping[Name, Object],
        synced_at: float,
        changes: Mapping[Name, Object | None],
    ) -> None:
        encoded_changes = {
            name: None if obj is None else _encode(name, obj) for name, obj in changes.items()
        }
        encoded = apply_diff(self._encoded, encoded_changes)
        new_id = secrets.token_hex(8)
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(self._path, self._encode_file(new_id, synced_at, encoded.values()))
        self._base_id = new_id
        self._base_signature = _file_signature(self._path)
        self._base_objects = objects
        self._encoded = encoded
        self.has_changes_file = False
        self._changes_path.unlink(missing_ok=True)

    def _encode_file(self, base_id: str, synced_at: float, encoded: Iterable[bytes]) -> bytes:
        header = {"format": FORMAT, "api": self._api_url, "id": base_id, "heard_at": synced_at}
        # The objects are already JSON, so they are spliced in, in place of the header's closing
        # brace.
        return b'%b, "objects": [%b]}' % (json.dumps(header)[:-1].encode(), b", ".join(encoded))

    def _read(self, path: Path) -> tuple[str, dict[Name, Object], float] | None:
        """Return (the base file's id, the objects, when they were current) from a file.

        Return None if the file is missing, damaged, in another format or from another API server.
        Releases up to 0.2.0 wrote no id, which gives "".
        """
        try:
            saved = json.loads(path.read_bytes())
            if (saved["format"], saved["api"]) == (FORMAT, self._api_url):
                objects = {Name(namespace, name): obj for namespace, name, obj in saved["objects"]}
                return saved.get("id", ""), objects, float(saved["heard_at"])
        except OSError:
            pass
        except ValueError, LookupError, TypeError:
            # Do not move the damaged file aside: a Secret in it would then outlive its deletion.
            _log.warning("ignoring a damaged copy of Kubernetes objects", path=str(path))
        return None


def _encode(name: Name, obj: Object | None) -> bytes:
    return json.dumps((*name, obj)).encode()


def _file_signature(path: Path) -> tuple[int, int] | None:
    """Return (inode, mtime), to detect that a file was replaced; None if it is missing."""
    try:
        stat = path.stat()
    except FileNotFoundError:
        return None
    return stat.st_ino, stat.st_mtime_ns
