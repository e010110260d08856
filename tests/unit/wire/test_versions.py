import pytest

from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.wire.messages import Broadcast, MemberUpdate, Ping
from meshlb.wire.values import VotersState
from meshlb.wire.versions import (
    ALL_FEATURES,
    NO_FEATURES,
    OUR_VERSIONS,
    VERSION_MAX,
    Dialect,
    Feature,
    Versions,
    common_dialect,
)

LATER = Versions(VERSION_MAX, VERSION_MAX + 5, Feature(ALL_FEATURES | 1 << 40))


def test_a_dialect_has_the_messages_of_its_features_and_no_others() -> None:
    assert {Ping, Broadcast} <= Dialect(2).message_classes
    assert VotersState not in Dialect(2).message_classes
    assert VotersState in Dialect(2, Feature.VALUES).message_classes


@pytest.mark.parametrize(
    ("members", "dialect"),
    [
        ([OUR_VERSIONS, LATER, OUR_VERSIONS], Dialect(VERSION_MAX, ALL_FEATURES)),
        ([OUR_VERSIONS, Versions(1, 2, NO_FEATURES)], Dialect(2)),
        ([OUR_VERSIONS, Versions(3, 4, ALL_FEATURES)], None),
    ],
)
def test_members_speak_the_highest_common_version_with_the_features_of_all(
    members: list[Versions], dialect: Dialect | None
) -> None:
    assert common_dialect(members) == common_dialect(members[::-1]) == dialect


def test_a_report_says_what_its_subject_speaks() -> None:
    name = NodeName("a")
    life = name, Address("10.0.0.1", 1), BootId(1), 1, MemberState.ALIVE
    told = MemberUpdate(*life, synced=True, reporter=name, version_min=1, version_max=9, features=8)
    assert Versions.from_update(told) == Versions(1, 9, Feature(8))
