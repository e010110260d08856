"""An enum that members send gets a new value only together with a new feature bit.

A member refuses a whole batch or payload that has a value which it does not know (M2).
"""

import enum
import importlib
import re
import typing
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import meshlb
from meshlb.wire.messages import TYPE_IDS
from meshlb.wire.topics import PayloadCodec
from meshlb.wire.versions import Feature

RELEASED: dict[str, set[object]] = {
    "BackendState": {"up", "down", "draining", "maintenance"},
    "FileVote": {0, 1, 2},
    "KeySource": {"cookie", "app-cookie", "source-ip", "header", "query", "path", "soap"},
    "MemberState": {0, 1, 2, 3},
    "NodeStanding": {0, 1, 2},
    "Rank": {0, 1, 2},
    "SubscriptionKind": {0, 1, 2},
    "Verdict": {0, 1, 2, 3},
    "Vote": {0, 1, 2},
}
RELEASED_FEATURES = 0b111111
"""The values and feature bits of release 0.2.0. Never add to these."""

ADDED: dict[tuple[str, object], Feature] = {
    ("DelegateResult", value): Feature.ABSTENTION for value in range(4)
} | {("Way", value): Feature.DIRECT_PINS for value in range(4)}
"""Each later value, by the name of its enum, with the feature of the members that know it."""

ADVICE = (
    "An older member refuses the whole batch or payload that has a new value. Do without it if you"
    " can (docs/where-to-change.md, 'A sticky rule'). Otherwise add a bit to `Feature`, send the"
    " value only to members that have this bit, and list both in `ADDED`."
)


def payload_forms() -> Iterator[Any]:
    """Yield the type of each topic, and of each payload that is packed within another one."""
    package = Path(meshlb.__file__).parent
    for path in package.rglob("*.py"):
        if re.search(r"\b(?:Topic|PayloadCodec)[(\[]", path.read_text()):
            name = ".".join(path.relative_to(package.parent).with_suffix("").parts)
            if name.startswith("meshlb.workers."):
                continue  # These messages stay within a node.
            for value in vars(importlib.import_module(name)).values():
                for each in value if isinstance(value, tuple | list) else [value]:
                    if isinstance(each, PayloadCodec):
                        yield each._payload_type


@cache
def values_on_the_wire() -> set[tuple[str, object]]:
    """Return the values of all enums that can be reached from a message or a topic."""
    found: set[tuple[str, object]] = set()
    waiting, seen = [*TYPE_IDS.values(), *payload_forms()], set()
    while waiting:
        hint = waiting.pop()
        if hint in seen:
            continue
        seen.add(hint)
        if arguments := typing.get_args(hint):
            waiting += arguments
        elif isinstance(hint, enum.EnumType):
            found |= {(hint.__name__, member.value) for member in list[Any](hint)}
        elif isinstance(hint, type):
            waiting += typing.get_type_hints(hint).values()
    return found


def known_values() -> set[tuple[str, object]]:
    return {(name, value) for name, values in RELEASED.items() for value in values} | set(ADDED)


def test_each_new_value_of_an_enum_has_a_feature_bit() -> None:
    assert values_on_the_wire() - known_values() == set(), ADVICE


def test_the_feature_bit_of_a_new_value_is_one_that_older_members_lack() -> None:
    assert [value for value, bit in ADDED.items() if not int(bit) & ~RELEASED_FEATURES] == []


def test_no_value_is_removed() -> None:
    assert known_values() - values_on_the_wire() == set(), "older members still send these"
