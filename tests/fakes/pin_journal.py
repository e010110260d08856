"""What a node's upkeep and a crash do to a store of pins."""

import shutil
from pathlib import Path

from meshlb.store import LmdbPins, integrity


def begin_journal(store: LmdbPins) -> None:
    store.allow_journal()
    if store.wants_journal and store.prepare_journal():
        store.begin_journal()


def killed(store: LmdbPins, to: Path) -> Path:
    """Copy the files as a kill would leave them, but spare the next start the check of pages."""
    to.mkdir()
    for name in ("data.mdb", "journal", "journal.bridge"):
        shutil.copy(store.environment.directory / name, to)
    (to / integrity.CLEAN_FILE).write_bytes(integrity._fingerprint(to))
    return to
