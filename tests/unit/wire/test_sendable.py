"""A sender refuses what a receiver would refuse, and whatever users can cause is below that."""

import dataclasses
import enum
import typing
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgpack
import pytest

from meshlb.admin import audit_log, confirming
from meshlb.admin.commands.pool_rebalance import PINS_PER_PAGE
from meshlb.cluster.asking import truncate_errors
from meshlb.cluster.backends import overrides
from meshlb.cluster.transport.link import OUTBOX_BYTES_MAX
from meshlb.config.schema.table import LABEL_CHARACTERS_MAX
from meshlb.config.values.pool_weights import split_name
from meshlb.core.affinity.pins.version_pins import pool_named_by, version_name
from meshlb.core.consensus.changes import EARLIER_MAX
from meshlb.core.consensus.electorate import VOTERS_MAX
from meshlb.core.consensus.proposer import ATTEMPTS_MAX
from meshlb.core.consensus.send_window import SMALL_VALUE_BYTES_MAX, WINDOW_BYTES
from meshlb.core.consensus.value import KEY_BYTES_MAX, VALUE_BYTES_MAX
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME_BYTES_MAX
from meshlb.errors import UnsendableError, WireError
from meshlb.model import Address, KeySource, PoolName
from meshlb.monitoring.facts import recent_clients
from meshlb.node.acme import orders
from meshlb.node.config import push_effects
from meshlb.node.sessions import moved_sessions
from meshlb.redis.keys.keyspace import USER_KEY_BYTES_MAX
from meshlb.redis.pubsub import payloads, subscriptions
from meshlb.store.files import NO_CLUSTER, overrides_file
from meshlb.wire import limits
from meshlb.wire.codec import decode, encode, encode_message, join
from meshlb.wire.messages import (
    TYPE_IDS,
    Broadcast,
    Claim,
    Delta,
    Message,
    PinRecord,
    Rank,
    SettingOverride,
)
from meshlb.wire.parts import MessageAssembler, split_if_large
from meshlb.wire.topics import PayloadCodec, Topic, pack
from meshlb.wire.values import (
    Accept,
    Ballot,
    DeletionsCheck,
    KeyBallot,
    KeyRecord,
    Records,
    RecordsPull,
    Value,
    ValuesPart,
    Voter,
    VotersState,
)
from tests.fakes.collaborators import bare_overrides

NUMBER = 2**64 - 1
SIZES = {0, 1, 4, 16, 32, 39, 8, limits.VALUE_KEY_BYTES_MAX, limits.PAYLOAD_BYTES_MAX}
SIZES |= {limits.RUN_PINS_MAX * limits.PACKED_PIN_BYTES, limits.BIN_BYTES_MAX}
CANDIDATES: dict[Any, list[Any]] = {
    bool: [False],
    int: [0, -1, limits.BUCKETS - 1, limits.BUCKETS, NUMBER, NUMBER + 1],
    str: ["a", "", "a" * 63, "a" * 64, "ä" * 31, "ä" * 32, "a b", "\ud800"],
    bytes: [bytes(size + more) for size in sorted(SIZES) for more in (0, 1)],
    Address: [Address("::1", 1), Address("example.com", 1), Address("::1", 65_536)],
}
COUNTS = [count + more for count in (8, 32, 256, 512, 2_048, 4_096) for more in (0, 1)]


def is_accepted(message: Any) -> bool:
    """Return whether a receiver accepts the message, from a sender that checks nothing."""
    type_id = next(number for number, kind in TYPE_IDS.items() if kind is type(message))
    with suppress(WireError, OverflowError, UnicodeEncodeError):
        encoded = msgpack.packb((type_id, *as_arrays(message)))
        return len(encoded) <= limits.MESSAGE_BYTES_MAX and bool(decode(join([encoded])))
    return False


def as_arrays(value: Any) -> Any:
    if dataclasses.is_dataclass(value):
        value = tuple(getattr(value, field.name) for field in dataclasses.fields(value))
    return tuple(map(as_arrays, value)) if isinstance(value, tuple) else value


def samples(hint: Any) -> Iterator[Any]:
    """Yield a valid value of the type, and then values with one field at or beyond a limit."""
    base = getattr(hint, "__supertype__", hint)
    arguments = typing.get_args(hint)
    if base in CANDIDATES:
        for candidate in CANDIDATES[base]:
            with suppress(ValueError):
                yield PayloadCodec(hint).unpack(pack(candidate))
                break
        yield from CANDIDATES[base]
    elif typing.get_origin(hint) is tuple:
        items = list(samples(arguments[0]))
        yield from ((item,) for item in items)
        yield from ((items[0],) * count for count in COUNTS)
    elif arguments:  # An optional value.
        yield from (*samples(arguments[0]), None)
    elif issubclass(hint, enum.Enum):
        yield from hint
    else:
        hints = typing.get_type_hints(hint)
        valid = {name: next(samples(field_hint)) for name, field_hint in hints.items()}
        for name, field_hint in hints.items():
            yield from (hint(**valid | {name: value}) for value in samples(field_hint))


@pytest.mark.parametrize("kind", TYPE_IDS.values(), ids=lambda kind: kind.__name__)
def test_a_sender_refuses_exactly_what_a_receiver_refuses(kind: type[Message]) -> None:
    assert is_accepted(next(samples(kind)))
    for message in samples(kind):
        try:
            is_sent = bool(encode_message(message))
        except UnsendableError:
            is_sent = False
        assert is_sent == is_accepted(message), repr(message)[:300]


LABEL = "z" * LABEL_CHARACTERS_MAX
KEY = bytes(max(KEY_BYTES_MAX, 1 + USER_KEY_BYTES_MAX))
"""The longest key; that of a client begins with the number of its database."""
SESSION_KEY = bytes(16)
BALLOT = Ballot(NUMBER, NUMBER, NUMBER)
EARLIER = (BALLOT,) * EARLIER_MAX
KEY_BALLOTS = (KeyBallot(KEY, BALLOT),) * limits.KEY_BALLOTS_PER_MESSAGE_MAX
WIDEST = "\N{GRINNING FACE}"
"""A character that takes four bytes."""
VERSION = version_name(PoolName(LABEL))
PIN = PinRecord(SESSION_KEY, LABEL, VERSION, KeySource.HEADER, 1, Rank.QUORATE, NUMBER, LABEL, 1, 1)
PART = payloads.part_of(bytes(payloads.MESSAGE_BYTES_MAX), NUMBER, 1_000)


def on(topic: Topic[Any], content: Any) -> Broadcast:
    payload = topic.pack(content)
    topic.unpack(payload)
    return Broadcast(NUMBER, topic.name, payload)


def accept(value_bytes: int) -> Accept:
    return Accept(NUMBER, NUMBER, KEY, BALLOT, Value(bytes(value_bytes), NUMBER), EARLIER)


LARGEST = {
    "value": accept(VALUE_BYTES_MAX),
    "undivided value": accept(limits.VALUE_PART_BYTES_MAX),
    "copied value": Records(
        NUMBER, KEY, (KeyRecord(KEY, BALLOT, Value(bytes(VALUE_BYTES_MAX), NUMBER), EARLIER),)
    ),
    "listed keys": RecordsPull(NUMBER, NUMBER, KEY, KEY, KEY_BALLOTS),
    "deleted keys": DeletionsCheck(NUMBER, NUMBER, KEY_BALLOTS),
    "voters": VotersState(NUMBER, NUMBER, (Voter(LABEL, NUMBER),) * VOTERS_MAX, NUMBER, True),
    "claim": Claim(1, SESSION_KEY, LABEL, VERSION, KeySource.HEADER, 1, 1, VERSION, 1, False),
    "pins": Delta(1, 1, 1, (PIN,) * limits.PINS_PER_MESSAGE_MAX),
    "override": SettingOverride(
        "split", split_name([LABEL, LABEL]), LABEL, bytes(overrides.VALUE_BYTES_MAX), NUMBER, LABEL
    ),
    "publication": on(payloads.PUBLICATIONS, PART),
    "late publication": on(payloads.LATE_PUBLICATIONS, payloads.LatePart(NUMBER, PART)),
    "channel": on(
        payloads.SUBSCRIPTIONS,
        next(
            payloads.count_payloads(
                {(next(iter(payloads.SubscriptionKind)), bytes(subscriptions.NAME_BYTES_MAX)): 1}
            )
        ),
    ),
    "admin request": on(audit_log.AUDIT_ENTRIES, (WIDEST * audit_log.CHARACTERS_MAX,) * 3),
    "warnings": on(
        Topic("change", confirming.ChangeReport),
        ("", True, ("w" * confirming.SENTENCE_BYTES_MAX,) * confirming.WARNINGS_MAX),
    ),
    "effects of a push": on(
        push_effects.EFFECTS, (bytes(32), "restart", truncate_errors([WIDEST * 50] * 1_000), ())
    ),
    "moved sessions": on(
        moved_sessions.LEAVING, (NUMBER, LABEL, LABEL, (SESSION_KEY,) * PINS_PER_PAGE)
    ),
    "route name": on(
        recent_clients.OUTCOMES,
        ((LABEL, WIDEST * recent_clients.NAME_CHARACTERS_MAX, LABEL, LABEL, LABEL, NUMBER),),
    ),
    "host names": on(
        orders.CERTIFICATES,
        (
            bytes(32),
            LABEL,
            {f"{n:{DNS_NAME_BYTES_MAX}}": bytes(32) for n in range(orders.NAMES_PER_BROADCAST)},
        ),
    ),
}


@pytest.mark.parametrize("subject", LARGEST)
def test_the_largest_thing_that_users_can_cause_fits_into_its_message(subject: str) -> None:
    assembler = MessageAssembler()
    for part in split_if_large(LARGEST[subject]):
        (received,) = decode(encode([part]))
        whole = assembler.add(received) if isinstance(received, ValuesPart) else received
    assert whole == LARGEST[subject]


def test_an_outbox_holds_the_values_in_flight_and_little_more() -> None:
    in_flight_bytes = 2 * (WINDOW_BYTES + VALUE_BYTES_MAX) + ATTEMPTS_MAX * SMALL_VALUE_BYTES_MAX
    assert in_flight_bytes <= OUTBOX_BYTES_MAX <= 2 * in_flight_bytes


def test_a_value_whose_parts_the_receiver_would_drop_is_not_sent() -> None:
    with pytest.raises(UnsendableError):
        encode(split_if_large(accept(2 * VALUE_BYTES_MAX)))


@pytest.mark.parametrize("size", [1, 57, 58, LABEL_CHARACTERS_MAX])
@pytest.mark.parametrize("characters", ["-", "z", "Az09._-"])
def test_a_version_pin_can_name_every_pool(characters: str, size: int) -> None:
    pool = PoolName((characters * size)[:size])
    name = version_name(pool)
    assert len(name.encode()) <= limits.NAME_BYTES_MAX
    assert pool_named_by(name) == pool
    assert (name == f"@pool:{pool}") == (size <= 57)


def test_an_override_that_no_message_can_carry_is_not_stored() -> None:
    table = bare_overrides(LABEL, overrides_file(None, NO_CLUSTER))
    with pytest.raises(UnsendableError):
        table.make_setting(overrides.WEIGHT, LABEL + "z", LABEL, 1, wall_ms=1)
    assert not table.all()
