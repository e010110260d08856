"""What a node's upkeep and a crash do to a store of pins."""

import shutil
from pathlib import Path

from meshlb.core.pins.pin import Pin, record_from_pin
from meshlb.model import SessionKey
from meshlb.store import LmdbPins, integrity
from meshlb.wire.codec import encode_message, join
from meshlb.wire.messages import Unlogged
from tests.fakes.pins import NOW


def begin_journal(store: LmdbPins) -> None:
    store.allow_journal()
    if store.wants_journal and store.prepare_journal():
        store.begin_journal()


def add_unlogged(store: LmdbPins, key: SessionKey, pin: Pin) -> None:
    record = record_from_pin(key, pin, now=NOW)
    assert store.add_unlogged({key: pin}, join([encode_message(Unlogged((record,)))]))


def killed(store: LmdbPins, to: Path) -> Path:
    """Copy the files as a kill would leave them, but spare the next start the check of pages."""
    to.mkdir()
    for name in ("data.mdb", "journal", "journal.bridge"):
        shutil.copy(store.environment.directory / name, to)
    (to / integrity.CLEAN_FILE).write_bytes(integrity._fingerprint(to))
    return to
