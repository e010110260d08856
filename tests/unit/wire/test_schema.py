"""The functions that follow from annotations: what is read, what is refused, what is written."""

import dataclasses
import enum

import pytest

from meshlb.errors import WireError
from meshlb.model import Address, NodeName, SessionKey
from meshlb.wire import limits
from meshlb.wire.limits import VALUES_PER_FIELD_MAX
from meshlb.wire.messages import (
    KeyHash,
    KeyOverride,
    MemberUpdate,
    PackedEnds,
    PackedPins,
    Payload,
    PinRecord,
    Position,
    RunName,
)
from meshlb.wire.schema import (
    NAME_CACHE_SIZE_MAX,
    CodecGenerator,
    ValueReader,
    is_node_name,
    read_address,
)
from meshlb.wire.values import KeyBallot, KeyRecord, RequestNumber


class Colour(enum.IntEnum):
    RED = 0
    BLUE = 1


@dataclasses.dataclass(frozen=True)
class Inner:
    key: SessionKey


@dataclasses.dataclass(frozen=True)
class Outer:
    count: int
    is_on: bool
    name: NodeName
    colour: Colour
    inner: Inner | None
    addresses: tuple[Address, ...]
    later: int = 7


KEY = b"k" * 16
GOOD = (1, True, "lb-1", 1, (KEY,), (("10.0.0.1", 80),), 9)
MADE = Outer(
    1, True, NodeName("lb-1"), Colour.BLUE, Inner(SessionKey(KEY)), (Address("10.0.0.1", 80),), 9
)


def reader(cls: type, *, skipped: int = 0) -> ValueReader:
    forms = CodecGenerator()
    name = forms.generate_reader(cls, skipped=skipped)
    made: ValueReader = forms.compile_function(name)
    return made


read = reader(Outer)


def test_every_kind_of_field_is_read() -> None:
    assert read(GOOD) == MADE
    assert isinstance(read(GOOD).colour, Colour)
    assert read((*GOOD[:4], None, *GOOD[5:])).inner is None


@pytest.mark.parametrize("skipped", [(), (99,)])
def test_fields_may_be_appended_and_those_with_a_default_left_out(skipped: tuple[int, ...]) -> None:
    read = reader(Outer, skipped=len(skipped))
    assert read((*skipped, *GOOD)) == read((*skipped, *GOOD, "new")) == MADE
    assert read((*skipped, *GOOD[:6])) == dataclasses.replace(MADE, later=7)


@pytest.mark.parametrize(
    ("place", "bad"),
    [
        (0, -1), (0, True), (0, 1.0), (0, "1"), (0, None),
        (1, 1), (1, None),
        (2, b"lb-1"), (2, ""), (2, "lb 1"), (2, "x" * 64),
        (3, 2), (3, True), (3, "RED"), (3, ()), (3, 1.0),
        (4, KEY), (4, ()), (4, (KEY + b"k",)), (4, ("k" * 16,)),
        (5, ("10.0.0.1", 80)), (5, (("host", 80),)), (5, (("10.0.0.1", 65_536),)),
        (5, (("10.0.0.1", 80),) * (VALUES_PER_FIELD_MAX + 1)),
        (6, None),
    ],
)  # fmt: skip
def test_a_field_of_another_type_or_range_is_refused(place: int, bad: object) -> None:
    with pytest.raises(WireError):
        read((*GOOD[:place], bad, *GOOD[place + 1 :]))


def test_too_few_fields_are_refused() -> None:
    for count in range(6):
        with pytest.raises(WireError):
            read(GOOD[:count])
        with pytest.raises(WireError):
            reader(Outer, skipped=1)((99, *GOOD[:count]))


def test_an_annotation_without_a_wire_form_is_a_bug() -> None:
    @dataclasses.dataclass
    class Odd:
        ratio: complex

    with pytest.raises(TypeError, match="no wire form"):
        CodecGenerator().generate_reader(Odd)


def test_the_writer_is_the_inverse_of_the_reader() -> None:
    forms = CodecGenerator()
    name = forms.generate_writer(Outer, 99)
    write = forms.compile_function(name)
    assert write(MADE) == (99, *GOOD)
    assert write(dataclasses.replace(MADE, inner=None))[5] is None


@pytest.mark.parametrize(
    ("item", "most"),
    [
        (MemberUpdate, limits.MEMBERS_PER_MESSAGE_MAX),
        (PinRecord, limits.PINS_PER_MESSAGE_MAX),
        (KeyOverride, limits.KEY_OVERRIDES_MAX),
        (Position, limits.POSITIONS_PER_MESSAGE_MAX),
        (KeyHash, limits.KEYS_PER_MESSAGE_MAX),
        (SessionKey, limits.KEYS_PER_MESSAGE_MAX),
        (RunName, limits.RUN_NAMES_MAX),
        (KeyBallot, limits.KEY_BALLOTS_PER_MESSAGE_MAX),
        (KeyRecord, limits.KEY_BALLOTS_PER_MESSAGE_MAX),
        (RequestNumber, limits.MESSAGES_PER_FRAME_MAX),
    ],
)
def test_a_list_longer_than_its_limit_is_refused_before_its_items_are_read(item, most) -> None:
    listing = dataclasses.make_dataclass("Listing", [("items", tuple[item, ...])])
    with pytest.raises(WireError, match=rf"at most {most}\b"):
        reader(listing)(((None,) * (most + 1),))


@pytest.mark.parametrize(
    "address", [("fe80::1%" + "a" * limits.ADDRESS_HOST_BYTES_MAX, 80), ("192.0.2.1", 65_536)]
)
def test_an_address_with_a_long_zone_or_an_impossible_port_is_refused(address) -> None:
    with pytest.raises(WireError):
        read_address(address)


def test_names_from_peers_cannot_fill_the_memory() -> None:
    assert all(is_node_name(f"lb-{number}") for number in range(NAME_CACHE_SIZE_MAX + 1))
    assert is_node_name.cache_info().currsize == NAME_CACHE_SIZE_MAX


@pytest.mark.parametrize(
    ("kind", "unit_bytes", "most"),
    [
        (Payload, 1, limits.PAYLOAD_BYTES_MAX),
        (PackedPins, limits.PACKED_PIN_BYTES, limits.RUN_PINS_MAX),
        (PackedEnds, limits.PACKED_END_BYTES, limits.RUN_PINS_MAX),
    ],
)
def test_bytes_longer_than_their_limit_are_refused(kind, unit_bytes, most) -> None:
    read_one = reader(dataclasses.make_dataclass("Holder", [("content", kind)]))
    assert read_one((bytes(unit_bytes * most),))
    with pytest.raises(WireError):
        read_one((bytes(unit_bytes * (most + 1)),))
