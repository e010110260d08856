"""Combines the sets of requests that Squid's ACLs match, also if some cannot be converted.

meshlb cannot test a `time` ACL, for example. So a set has two bounds: requests that certainly
match, and those that may. `allow` uses the first and `deny` the second, so an import never allows
more than Squid did.
"""

from typing import Final, NamedTuple

from meshlb.records import dataclass

ALTERNATIVES_MAX: Final = 256
"""The most rules that one conjunction may multiply into; a larger one is treated as unknown."""


class AclTest(NamedTuple):
    """A condition of an `access` rule, which a request has to meet, or must not."""

    option: str
    values: tuple[str, ...]
    is_wanted: bool = True

    @property
    def opposite(self) -> "AclTest":
        """The test that all other requests pass."""
        return self._replace(is_wanted=not self.is_wanted)


Alternatives = tuple[tuple[AclTest, ...], ...]
"""An OR of ANDs: a request matches if it passes all tests of any inner tuple."""

_ALL: Final[Alternatives] = ((),)
_NONE: Final[Alternatives] = ()


@dataclass(frozen=True, slots=True)
class RequestSet:
    """A set of requests, known only by a lower bound (`certain`) and an upper one (`possible`)."""

    certain: Alternatives
    possible: Alternatives

    def __and__(self, other: "RequestSet") -> "RequestSet":
        return RequestSet(
            _both(self.certain, other.certain, _NONE), _both(self.possible, other.possible, _ALL)
        )

    def __or__(self, other: "RequestSet") -> "RequestSet":
        return RequestSet(
            _either(self.certain + other.certain), _either(self.possible + other.possible)
        )

    def __invert__(self) -> "RequestSet":
        return RequestSet(_neither(self.possible, _NONE), _neither(self.certain, _ALL))


EVERYTHING: Final = RequestSet(_ALL, _ALL)
NOTHING: Final = RequestSet(_NONE, _NONE)
UNKNOWN: Final = RequestSet(_NONE, _ALL)


def matching(option: str, *values: str) -> RequestSet:
    """Return the requests that match one of the `values` of a condition."""
    exactly = ((AclTest(option, tuple(dict.fromkeys(values))),),)
    return RequestSet(exactly, exactly) if values else NOTHING


def _either(alternatives: Alternatives) -> Alternatives:
    return _ALL if () in alternatives else tuple(dict.fromkeys(alternatives))


def _both(one: Alternatives, other: Alternatives, too_many: Alternatives) -> Alternatives:
    if len(one) * len(other) > ALTERNATIVES_MAX:
        return too_many
    joined = (tuple(dict.fromkeys(first + second)) for first in one for second in other)
    return _either(tuple(each for each in joined if all(t.opposite not in each for t in each)))


def _neither(alternatives: Alternatives, too_many: Alternatives) -> Alternatives:
    found = _ALL
    for tests in alternatives:
        found = _both(found, tuple((test.opposite,) for test in tests), too_many)
    return found
