"""Each balancing policy says truly what its choices depend on, because other code relies on it."""

import pytest

from meshlb.core.upstream.balancing import _POLICIES, RENDEZVOUS_BACKENDS_MAX, Policy, policy_named
from tests.fakes.candidates import candidates

KEYS = [number.to_bytes(16) for number in range(300)]

pytestmark = [
    pytest.mark.parametrize("name", _POLICIES),
    pytest.mark.parametrize("backends", [3, RENDEZVOUS_BACKENDS_MAX + 1]),
]


def choices(policy: Policy, keys: list[bytes], *, load_of_first: int = 0) -> list[str]:
    among = candidates(a=1, b=1, c=1)
    among[0].load = load_of_first
    return [policy.choose(among, key).name for key in keys]


def assert_declared(policy: Policy, attribute: str, *, observed: bool) -> None:
    assert getattr(policy, attribute, None) is observed, (
        f"in meshlb/core/upstream/balancing.py, give {type(policy).__name__} the line"
        f" `{attribute}: ClassVar[bool] = {observed}`"
    )


def test_a_policy_says_whether_it_follows_the_load(name: str, backends: int) -> None:
    policy = policy_named(name, backends=backends)
    when_idle = choices(policy, KEYS).count("a")
    when_busy = choices(policy, KEYS, load_of_first=1_000).count("a")
    assert_declared(policy, "follows_load", observed=when_busy < when_idle / 2)


def test_a_policy_says_whether_the_key_decides(name: str, backends: int) -> None:
    policy = policy_named(name, backends=backends)
    forwards = choices(policy, KEYS)
    backwards = choices(policy, KEYS[::-1])
    assert_declared(policy, "hashes_key", observed=forwards == backwards[::-1])
