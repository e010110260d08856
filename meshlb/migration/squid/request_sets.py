"""Combines the sets of requests that Squid's ACLs match, even if some cannot be converted.

meshlb cannot test a `time` ACL, for example. So a set has two bounds: the requests that certainly
match, and those that possibly do. `allow` uses the first and `deny` the second, so an import never
allows more than Squid did.
"""

from typing import Final, NamedTuple

from meshlb.records import dataclass

ALTERNATIVES_MAX: Final = 256
"""The most alternatives that an AND of two sets may produce; a larger result counts as unknown."""


class AclTest(NamedTuple):
    """One condition of an `access` rule, such as the option `method` with the values GET and HEAD.

    A request has to match one of the values, or, if `is_positive` is False, none of them.
    """

    option: str
    values: tuple[str, ...]
    is_positive: bool = True

    @property
    def opposite(self) -> AclTest:
        """The test that all other requests pass."""
        return self._replace(is_positive=not self.is_positive)


Alternatives = tuple[tuple[AclTest, ...], ...]
"""An OR of ANDs: a request matches if it passes all tests of any inner tuple."""

_ALL: Final[Alternatives] = ((),)
_NONE: Final[Alternatives] = ()


@dataclass(frozen=True, slots=True)
class RequestSet:
    """A set of requests, known only by a lower bound (`certain`) and an upper one (`possible`)."""

    certain: Alternatives
    possible: Alternatives

    def __and__(self, other: RequestSet) -> RequestSet:
        return RequestSet(
            _intersection(self.certain, other.certain, _NONE),
            _intersection(self.possible, other.possible, _ALL),
        )

    def __or__(self, other: RequestSet) -> RequestSet:
        return RequestSet(
            _union(self.certain + other.certain), _union(self.possible + other.possible)
        )

    def __invert__(self) -> RequestSet:
        # The bounds swap: a request that cannot be in the set is certainly in its complement.
        return RequestSet(_complement(self.possible, _NONE), _complement(self.certain, _ALL))


EVERYTHING: Final = RequestSet(_ALL, _ALL)
NOTHING: Final = RequestSet(_NONE, _NONE)
UNKNOWN: Final = RequestSet(_NONE, _ALL)
"""The set of an ACL that cannot be converted: any request may match, but none certainly does."""


def requests_matching(option: str, *values: str) -> RequestSet:
    """Return the requests for which the `access` condition `option` matches one of `values`."""
    alternatives = ((AclTest(option, tuple(dict.fromkeys(values))),),)
    return RequestSet(alternatives, alternatives) if values else NOTHING


def _union(alternatives: Alternatives) -> Alternatives:
    """Return the OR of `alternatives`, without duplicates; one without tests matches everything."""
    return _ALL if () in alternatives else tuple(dict.fromkeys(alternatives))


def _intersection(one: Alternatives, other: Alternatives, fallback: Alternatives) -> Alternatives:
    """Return the AND of `one` and `other`, or `fallback` if it could exceed `ALTERNATIVES_MAX`."""
    if len(one) * len(other) > ALTERNATIVES_MAX:
        return fallback
    combined = (tuple(dict.fromkeys(first + second)) for first in one for second in other)
    # Drop the alternatives that contradict themselves.
    return _union(
        tuple(tests for tests in combined if all(test.opposite not in tests for test in tests))
    )


def _complement(alternatives: Alternatives, fallback: Alternatives) -> Alternatives:
    """Return the negation of `alternatives`: a request has to fail one test of each."""
    result = _ALL
    for tests in alternatives:
        result = _intersection(result, tuple((test.opposite,) for test in tests), fallback)
    return result
