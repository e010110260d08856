"""`protocol/messages.toml` and `meshlb.wire` say the same; neither is made from the other."""

import dataclasses
import enum
import tomllib
import typing
from pathlib import Path

import pytest

from meshlb.model import (
    Address,
    BackendName,
    BackendState,
    BootId,
    ClusterSecret,
    HashKey,
    KeyId,
    KeySource,
    MemberState,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.wire import limits, versions
from meshlb.wire.messages import (
    DATAGRAM_MESSAGES,
    STREAM_MESSAGES,
    TYPE_IDS,
    BucketNumber,
    CookieKey,
    Hash64,
    InstalledKey,
    KeyHash,
    KeyOverride,
    MemberUpdate,
    PackedEnds,
    PackedPins,
    Payload,
    PinRecord,
    Position,
    Rank,
    RunName,
    TopicName,
    Verdict,
    Way,
)
from meshlb.wire.values import (
    Ballot,
    DelegateResult,
    KeyBallot,
    KeyRecord,
    PackedBallot,
    PairReport,
    Progress,
    RequestNumber,
    Value,
    ValueKey,
    Vote,
    Voter,
)

SCHEMA = tomllib.loads(
    (Path(__file__).parents[2] / "protocol" / "messages.toml").read_text(encoding="utf-8")
)
WIRE_TYPES: dict[object, str] = {
    int: "uint",
    bool: "bool",
    BootId: "uint",
    Hash64: "uint",
    RequestNumber: "uint",
    TopicName: "name",
    Payload: "payload",
    RunName: "name",
    PackedPins: "packed-pins",
    PackedEnds: "packed-ends",
    BucketNumber: "bucket",
    NodeName: "node-name",
    PoolName: "name",
    BackendName: "name-or-empty",
    str: "name-or-empty",
    SessionKey: "session-key",
    KeyId: "key-id",
    ClusterSecret: "secret",
    HashKey: "hash-key",
    Address: "address",
    ValueKey: "value-key",
    bytes: "bytes",
    PackedBallot: "bytes",
}
ENUMS: list[type[enum.Enum]] = [
    MemberState,
    Rank,
    Verdict,
    KeySource,
    BackendState,
    Vote,
    DelegateResult,
    Way,
]
RECORDS: list[type] = [
    *(MemberUpdate, PinRecord, Position, KeyHash, InstalledKey, KeyOverride, CookieKey),
    *(Ballot, Value, Voter, Progress, PairReport, KeyBallot, KeyRecord),
]


def wire_type(hint: typing.Any) -> str:
    if hint in WIRE_TYPES:
        return WIRE_TYPES[hint]
    if hint in ENUMS or hint in RECORDS:
        return str(hint.__name__)
    item = wire_type(typing.get_args(hint)[0])
    return f"{item}[]" if typing.get_origin(hint) is tuple else f"{item}?"


def _as_toml(default: typing.Any) -> typing.Any:
    if hasattr(default, "_asdict"):
        return default._asdict()
    return list(default) if isinstance(default, tuple) else default


def fields(cls: type) -> list[list[typing.Any]]:
    """As the schema has them; what may be absent with its value then."""
    hints = typing.get_type_hints(cls)
    if dataclasses.is_dataclass(cls):
        defaults = {field.name: field.default for field in dataclasses.fields(cls)}
    else:
        named = typing.cast("typing.Any", cls)
        defaults = dict.fromkeys(named._fields, dataclasses.MISSING) | named._field_defaults
    return [
        [name, wire_type(hints[name])]
        + ([] if default is dataclasses.MISSING else [_as_toml(default)])
        for name, default in defaults.items()
    ]


def test_the_schema_has_the_messages_of_the_code_and_no_others() -> None:
    ids = {message["id"]: name for name, message in SCHEMA["message"].items()}
    assert ids == {type_id: cls.__name__ for type_id, cls in TYPE_IDS.items()}


@pytest.mark.parametrize("cls", TYPE_IDS.values())
def test_a_message_has_the_fields_of_the_schema(cls: type) -> None:
    assert SCHEMA["message"][cls.__name__]["fields"] == fields(cls)


@pytest.mark.parametrize("cls", TYPE_IDS.values())
def test_a_message_travels_where_the_schema_says(cls: type) -> None:
    carriers = {
        (True, True): "both",
        (True, False): "datagram",
        (False, True): "stream",
    }
    carrier = carriers[cls in DATAGRAM_MESSAGES, cls in STREAM_MESSAGES]
    assert SCHEMA["message"][cls.__name__]["carrier"] == carrier


@pytest.mark.parametrize("cls", RECORDS)
def test_a_record_has_the_fields_of_the_schema(cls: type) -> None:
    assert SCHEMA["record"][cls.__name__]["fields"] == fields(cls)


@pytest.mark.parametrize("cls", ENUMS)
def test_an_enum_has_the_values_of_the_schema(cls: type[enum.Enum]) -> None:
    assert SCHEMA["enum"][cls.__name__] == {member.name: member.value for member in cls}


def test_the_limits_are_those_of_the_schema() -> None:
    assert SCHEMA["limit"] == {name: getattr(limits, name.upper()) for name in SCHEMA["limit"]}


def test_the_versions_and_features_are_those_of_the_schema() -> None:
    span = (SCHEMA["protocol_version_min"], SCHEMA["protocol_version"])
    assert span == (versions.VERSION_MIN, versions.VERSION_MAX)
    assert SCHEMA["feature"] == {feature.name: feature for feature in versions.Feature}


@pytest.mark.parametrize("cls", TYPE_IDS.values())
def test_a_message_is_part_of_the_feature_that_the_schema_says(cls: type) -> None:
    message = SCHEMA["message"][cls.__name__]
    feature = versions.FEATURE_BY_MESSAGE.get(cls)
    assert message.get("feature") == (None if feature is None else feature.name)
