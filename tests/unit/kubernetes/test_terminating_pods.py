"""Which sessions a pod gets; `test_pods` shows the same rules in a pool."""

import pytest

from meshlb.kubernetes.terminating_pods import as_backends, is_backend
from meshlb.upstream.discovery.pod_source import Pod

A, B = Pod("a", "10.0.0.1", 80), Pod("b", "10.0.0.2", 80)


@pytest.mark.parametrize("terminating", [False, True])
def test_a_pod_that_is_ready_without_serving_is_a_backend_until_it_terminates(
    terminating: bool,
) -> None:
    assert is_backend({"ready": True, "serving": False, "terminating": terminating}) != terminating


def test_terminating_pods_drain_and_come_last() -> None:
    assert as_backends(staying=[B], terminating=[A]) == [
        B,
        A._replace(is_draining=True, is_terminating=True),
    ]


def test_no_pod_drains_if_all_are_terminating() -> None:
    assert as_backends(staying=[], terminating=[B, A]) == [
        pod._replace(is_terminating=True) for pod in (A, B)
    ]


def test_a_pod_that_only_one_of_two_slices_calls_terminating_gets_new_sessions() -> None:
    assert as_backends(staying=[A], terminating=[A]) == [A]
