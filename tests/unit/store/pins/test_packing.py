import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.pins.pin import EPOCH_MAX, NEVER, STAMP_MS_MAX, Pin, is_storable, pin_from_record
from meshlb.errors import StoreError
from meshlb.model import BackendName, KeySource, NodeName, PoolName
from meshlb.store.pins.names import NAMES_MAX, NameNumbers
from meshlb.store.pins.packing import (
    belongs_to,
    is_flagged_expired,
    is_redundant_with,
    name_numbers_in,
    pack,
    packed_number,
    unpack,
    with_expired_flag,
    with_shifted_times,
)
from meshlb.wire.messages import PinRecord, Rank
from tests.fakes.pins import NOW, a_key, a_pin

names_of = st.sampled_from(["app", "s1", "lb-1", "é" * 31])
times_ms = st.integers(0, 2**48 - 1)
numbers = st.sampled_from([0, 1, EPOCH_MAX, STAMP_MS_MAX, 2**64 - 1]) | st.integers(0, 2**64 - 1)

some_pins = st.builds(
    Pin,
    pool=names_of.map(PoolName),
    backend=(names_of | st.just("")).map(BackendName),
    by=st.sampled_from(KeySource),
    epoch=st.integers(0, EPOCH_MAX),
    rank=st.sampled_from(Rank),
    stamp_ms=st.integers(0, STAMP_MS_MAX),
    claimer=names_of.map(NodeName),
    expires_at=times_ms.map(lambda ms: ms / 1_000),
    ends_at=st.just(NEVER) | times_ms.map(lambda ms: ms / 1_000),
)


def test_when_all_numbers_are_taken_a_further_name_is_refused() -> None:
    names = NameNumbers(map(str, range(NAMES_MAX)))
    assert (names.numbers["7"], names[7]) == (7, "7")
    with pytest.raises(StoreError, match="the limit"):
        names.numbers["one more"]


@given(some_pins)
def test_a_pin_comes_back_as_it_was(pin: Pin) -> None:
    names = NameNumbers()
    assert unpack(pack(pin, names), names) == pin


@given(some_pins)
def test_retiring_a_pin_changes_nothing_else(pin: Pin) -> None:
    names = NameNumbers()
    value = with_expired_flag(pack(pin, names))
    assert is_flagged_expired(value)
    assert not is_flagged_expired(pack(pin, names))
    assert unpack(value, names) == pin
    assert with_expired_flag(value) == value


def test_the_format_is_fixed() -> None:
    """A store of an older version must be readable; a change raises FORMAT."""
    pin = a_pin("s1", epoch=3, rank=Rank.QUORATE, stamp_ms=0x0102030405, expires_at=NOW)
    names = NameNumbers(["app", "s1", "n1"])
    stamp_and_claimer, expiry_and_pool = "0200050403020100", "00000068e5cf8b01"
    epoch, backend, flags = "03000000", "0100", "23"
    assert pack(pin, names).hex() == (stamp_and_claimer + expiry_and_pool + epoch + backend + flags)
    assert len(pack(a_pin(ends_at=NOW), names)) == 29


def test_the_numbers_of_key_sources_are_fixed() -> None:
    names = NameNumbers()
    numbers = {by.value: pack(a_pin(by=by), names)[22] & 0x0F for by in KeySource}
    sources = ("cookie", "app-cookie", "source-ip", "header", "query", "path", "soap")
    assert numbers == {source: number for number, source in enumerate(sources)}


@pytest.mark.parametrize("value", [b"", b"\x00" * 22, b"\xff" * 23])
def test_a_damaged_value_raises_and_nothing_else(value: bytes) -> None:
    with pytest.raises((struct.error, IndexError)):
        unpack(value, NameNumbers(["app"]))


@given(
    st.builds(
        PinRecord,
        key=st.just(a_key()),
        pool=names_of,
        backend=names_of | st.just(""),
        by=st.sampled_from(KeySource),
        epoch=numbers,
        rank=st.sampled_from(Rank),
        stamp_ms=numbers,
        claimer=names_of,
        expires_in_ms=numbers,
        ends_in_ms=numbers,
    )
)
def test_every_acceptable_record_can_be_stored(record: PinRecord) -> None:
    if is_storable(record):
        names = NameNumbers()
        pin = unpack(pack(pin_from_record(record, now=NOW), names), names)
        assert (pin.epoch, pin.stamp_ms, pin.backend) == (
            record.epoch,
            record.stamp_ms,
            record.backend,
        )


@pytest.mark.parametrize(("by_ms", "times"), [(1_500, (11.5, 21.5)), (-15_000, (0, 5))])
def test_postponing_a_pin_moves_only_its_times(by_ms: int, times: tuple[float, float]) -> None:
    names = NameNumbers()
    value = with_shifted_times(pack(a_pin(epoch=7, expires_at=10, ends_at=20), names), by_ms)
    assert unpack(value, names) == a_pin(epoch=7, expires_at=times[0], ends_at=times[1])


def test_a_postponed_time_stops_at_the_latest_that_fits() -> None:
    names = NameNumbers()
    value = with_shifted_times(pack(a_pin(), names), 2**48)
    assert unpack(value, names) == a_pin(expires_at=(2**48 - 1) / 1_000)


def test_a_record_adds_something_if_it_differs_in_more_than_an_earlier_expiry() -> None:
    value = bytes(29)
    for at in range(len(value)):
        greater = value[:at] + b"\1" + value[at + 1 :]
        assert not is_redundant_with(greater, value), f"byte {at}"
        assert is_redundant_with(value, greater) == (10 <= at < 16), f"byte {at}"
    assert is_redundant_with(value, value)
    assert is_redundant_with(with_expired_flag(value), value)
    assert is_redundant_with(
        with_shifted_times(value[:23], 255), with_shifted_times(value[:23], 256)
    )
    assert not is_redundant_with(value, None)


def test_tombstones_and_damaged_values_refer_to_no_backend() -> None:
    names = NameNumbers(["unused", "n1", "app", "s1"])
    assert name_numbers_in([pack(a_pin(), names)]) == {1, 2, 3}
    assert name_numbers_in([pack(a_pin(""), names), bytes(22)]) == {1, 2}


def test_a_record_is_found_by_its_pool_and_by_its_backend() -> None:
    names = NameNumbers()
    value = pack(a_pin(), names)
    app, s1, unknown = (packed_number(names, name) for name in ("app", "s1", "unknown"))
    assert belongs_to(value, app, s1)
    assert not belongs_to(value, s1, None)
    assert not belongs_to(value, None, app)
    assert not belongs_to(value, app, unknown)
