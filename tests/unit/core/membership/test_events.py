"""The ownership view that follows from a list of members: V1, V2 and V7 of membership.md."""

import hashlib
from dataclasses import replace

import pytest

from meshlb.core.membership.events import ViewChanged
from tests.fakes.swim import DEAD, member

A, B, C, D = (member(name, synced=True) for name in "abcd")
SICK_B = replace(B, term=1)


def test_only_live_members_that_are_in_sync_form_the_other_side() -> None:
    others = (B, replace(C, state=DEAD), replace(D, synced=False))
    view = ViewChanged.from_members(
        [A, *(replace(m, stands_aside=True) for m in others)], quorate=True
    )
    assert (view.owners, view.other_side) == (("a",), {"b"})


def test_the_view_id_has_the_term_of_the_excused_and_the_even_terms_of_owners() -> None:
    view = ViewChanged.from_members([A, SICK_B, replace(C, term=3)], quorate=True)
    hashed = b"a\0" + A.boot_id.to_bytes(8)
    hashed += b"b\0" + B.boot_id.to_bytes(8) + b"\0\0\1"
    hashed += b"c\0" + C.boot_id.to_bytes(8) + b"\0\0\2"
    assert view.view_id.to_bytes(8) == hashlib.blake2b(hashed, digest_size=8).digest()


@pytest.mark.parametrize(
    ("others", "voters", "excused", "resigned_owner"),
    [
        pytest.param([C], "abc", "b", None, id="the others are a majority"),
        pytest.param([C], "abcd", None, None, id="they are half of the voters"),
        pytest.param([C, member("d")], "abcd", None, None, id="a voter is not in sync"),
        pytest.param([], "a", None, "b", id="one owner would remain"),
    ],
)
def test_a_sick_member_is_excused_only_if_the_voters_can_spare_it(
    others, voters, excused, resigned_owner
) -> None:
    view = ViewChanged.from_members([A, SICK_B, *others], quorate=True, voters=list(voters))
    assert (view.excused, view.resigned_owner) == (excused, resigned_owner)
