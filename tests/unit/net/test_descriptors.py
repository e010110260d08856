import resource
import subprocess
import sys

import pytest

from meshlb.errors import DescriptorError
from meshlb.net.descriptors import DESCRIPTORS_MIN, RESERVED_MAX, fd_limit_for_clients, raise_limit

PROGRAM = """
import resource, sys
from meshlb.net.descriptors import raise_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (100, int(sys.argv[1])))
raise_limit()
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""


def with_limit(hard: int) -> subprocess.CompletedProcess[str]:
    """In a process of its own, since a limit that was lowered stays low."""
    argv = [sys.executable, "-c", PROGRAM, str(hard)]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


def test_a_node_takes_as_many_descriptors_as_it_may_have() -> None:
    assert with_limit(DESCRIPTORS_MIN).stdout.split() == [str(DESCRIPTORS_MIN)] * 2


def test_too_few_descriptors_are_an_error_that_says_what_to_do() -> None:
    said = with_limit(DESCRIPTORS_MIN - 1).stderr.splitlines()[-1]
    assert f"this process may have only {DESCRIPTORS_MIN - 1}" in said
    assert "raise the limit" in said


@pytest.mark.parametrize("error", [PermissionError(13, "Permission denied"), ValueError("EPERM")])
def test_where_a_policy_lets_no_limit_be_raised_the_present_one_has_to_do(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def refuse(*_: object) -> None:
        raise error

    monkeypatch.setattr(resource, "setrlimit", refuse)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (DESCRIPTORS_MIN, 4_096))
    raise_limit()
    monkeypatch.setattr(resource, "getrlimit", lambda _: (DESCRIPTORS_MIN - 1, 4_096))
    with pytest.raises(DescriptorError):
        raise_limit()


def test_the_reserve_does_not_grow_with_a_huge_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_000_000, 1_000_000))
    assert fd_limit_for_clients() == 1_000_000 - RESERVED_MAX
