"""Applies `on_unusable_store = "empty"` to the small files of `data_dir`, before they are used.

Damaged files are renamed, so each part of the node later finds its file either intact or missing.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from meshlb.errors import StoreError
from meshlb.store.damaged_files import DamagedFileError, set_file_aside
from meshlb.store.files import (
    NO_CLUSTER,
    keyring_file,
    members_file,
    overrides_file,
    standalone_secret,
)
from meshlb.wire.seal import cluster_label
lazy from meshlb.node.config.applied_push import push_details_file, push_record_file


def set_damaged_files_aside(data_dir: Path, cluster: str | None) -> None:
    """Move away each damaged file without which the node can safely start.

    Raises:
        StoreError: a file cannot be moved.
    """
    for load in _loaders(data_dir, cluster):
        try:
            load()
        except DamagedFileError as damage:
            set_file_aside(damage.path, damage.reason)
        except StoreError:
            continue  # This is not damage. The part that needs the file will report the error.


def _loaders(data_dir: Path, cluster: str | None) -> Iterator[Callable[[], object]]:
    """Yield a function for each file, which reads the file and raises if it is damaged."""
    label = NO_CLUSTER if cluster is None else cluster_label(cluster)
    yield overrides_file(data_dir, label).load
    if cluster is None:
        yield partial(standalone_secret, data_dir)
        return
    yield keyring_file(data_dir, label).load
    yield members_file(data_dir, label).load
    # These files record the last configuration that was pushed to all nodes. A witness has none of
    # them, and so avoids the import.
    if (data_dir / "pushed").exists():
        yield push_record_file(data_dir, label).load
        yield push_details_file(data_dir, label).load
