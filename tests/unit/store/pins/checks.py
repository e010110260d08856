"""Fills a store of pins, makes its disk fail, and compares it with the records it should have."""

import resource
import tempfile
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from structlog.testing import capture_logs

from meshlb.core.pins.pin import Pin
from meshlb.model import SessionKey
from meshlb.store import LmdbPins
from meshlb.store.pins.bulk import make_run
from meshlb.store.pins.names import NAMES_MAX, NameNumbers
from meshlb.store.pins.packing import pack
from meshlb.wire.messages import TableRun
from tests.fakes.pin_journal import killed
from tests.fakes.pins import NOW, a_key, a_pin, summed

Records = dict[SessionKey, Pin]


def some_pins(numbers: Iterable[int], backend: str = "s1", **fields) -> Records:
    return {a_key(number, slot=number): a_pin(backend, **fields) for number in numbers}


def commit(store: LmdbPins, records: Records) -> Records:
    for key, pin in records.items():
        store.put(key, pin)
    store.commit()
    return records


def run_of(records: Records) -> TableRun:
    """Return the records as a peer sends them at `NOW`, without sums."""
    names = NameNumbers()
    run = make_run([(key, pack(pin, names)) for key, pin in records.items()], is_end=True)
    told = tuple(names.names_from(0, NAMES_MAX))
    return TableRun(1, round(NOW * 1_000), 0, told, run.records, run.ends, (), last=True)


def assert_holds(store: LmdbPins, records: Records, *, retired: Collection[bytes] = ()) -> None:
    """Check look-ups, the walk, the counts and the sums."""
    assert {key: store.get(key) for key in records} == records
    assert store.scan(None, len(records) + 1) == sorted(records.items())
    counts = Counter(
        (pin.pool, pin.backend)
        for key, pin in records.items()
        if not pin.is_tombstone and key not in retired
    )
    assert store.counts() == dict(counts)
    assert {backend: store.count_at(backend) for backend in counts} == counts
    assert store.count_at(("app", "unknown")) == 0
    assert len(store) == counts.total()
    assert store.buckets.packed() == summed(records.items()).packed()


@contextmanager
def after_a_kill(store: LmdbPins) -> Iterator[LmdbPins]:
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(LmdbPins(killed(store, Path(folder, "killed")))) as again,
    ):
        yield again


def assert_saved(store: LmdbPins, records: Records, *, retired: Collection[bytes] = ()) -> None:
    """Check what the next start would find if the process were killed now."""
    with after_a_kill(store) as again:
        assert_holds(again, records, retired=retired)
        assert again.quota.records >= len(records)


@contextmanager
def full_disk() -> Iterator[list]:
    """Make every write of this process to a file fail; yield the log."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with capture_logs() as logs:
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
        try:
            yield logs
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
